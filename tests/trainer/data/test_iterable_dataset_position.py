"""A resumed stream continues at the sample where it stopped, whatever the global batch."""

import json
from pathlib import Path

import pytest
import torch
from torch.utils.data import IterableDataset

from tests import processes
from tests.features.balance.fallbacks import record_fallback_warnings
from tests.trainer import runs

pytestmark = [pytest.mark.processes, pytest.mark.exhaustive]
SCRIPT = {
    "topology": "allreduce", "per_device_train_batch_size": 3, "gradient_accumulation_steps": 3,
    "save_strategy": "steps", "save_steps": 100,
}  # fmt: skip
KEPT = {
    "plain": {},
    "quantized": {"averaging": "int8", "restore_callback_states_from_checkpoint": True},
    "balanced": {"balance": "2,1"},
    "not dispatched": {"accelerator_config": {"dispatch_batches": False}},
}
WARNED = ("cannot follow", "does not record")


class Numbers(IterableDataset):
    def __iter__(self):
        for number in range(200):
            ids = torch.tensor(divmod(number, runs.VOCABULARY))
            yield {"input_ids": ids, "labels": ids}


def train(folder, steps, same_batch, **script):
    trainer = runs.shallow_trainer(
        folder, train_dataset=Numbers(), max_steps=steps, same_batch=same_batch, **SCRIPT | script
    )
    seen = []
    trainer.model.transformer.wte.register_forward_pre_hook(lambda _, given: seen.extend(given[0].tolist()))
    trainer.train(steps > 7)
    return [high * runs.VOCABULARY + low for high, low in seen]


def resume(rank, folder, name):
    script = KEPT.get(name, {})
    first = train(folder, 7, True, **script)
    if name in KEPT:
        return (
            first,
            train(folder, 8, False, **script),
            train(folder, 9, False, **script),
            train(folder, 10, True, **script),
        )
    if name == "does not record" and not rank:
        path = Path(folder, "checkpoint-7/trainer_state.json")
        state = json.loads(path.read_text())
        del state["stateful_callbacks"]["StreamPosition"]
        path.write_text(json.dumps(state))
    torch.distributed.barrier()
    take_warnings = record_fallback_warnings(name, with_notices=True)
    return train(folder, 8, False, dataloader_num_workers=int(name == "cannot follow")), take_warnings()


@pytest.fixture(scope="module")
def found(tmp_path_factory):
    cases = {name: (str(tmp_path_factory.mktemp("run")), name) for name in (*KEPT, *WARNED)}
    return processes.run_cases(2, resume, cases)


@pytest.mark.parametrize("name", KEPT)
def test_no_sample_is_skipped_or_repeated(found, name):
    by_run = [sorted(first + second) for first, second in zip(*found[name], strict=True)]
    assert by_run == [[*range(63)], [*range(63, 81)], [*range(81, 99)], [*range(99, 108)]]


@pytest.mark.parametrize("name", WARNED)
def test_a_warning_names_the_sample_if_the_position_is_not_kept(found, name):
    samples, (warning,) = found[name][0]
    assert f"continues at sample {samples[0]}" in warning and "--same-batch" in warning
