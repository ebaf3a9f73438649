"""TRL's trainers log and learn what they do under stock DDP, and exchange their metrics once a log line."""

import sys
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch
from datasets import load_from_disk
from transformers import TrainerCallback

from hf_decentral.features.trl import patches as trl_patches
from hf_decentral.features.trl import table as trl_table
from tests import processes
from tests.cells import select_cases
from tests.features.balance.tiny_models import build, trl
from tests.features.trl.trainers import UNTESTED, call, make_data, make_trainer
from tests.trainer import runs


class ReadsItsMetrics:
    def compute_loss(self, *args, **kwargs):
        loss = super().compute_loss(*args, **kwargs)
        return loss * self._metrics["train" if self.model.training else "eval"]["entropy"][-1]


class CorrectsForVllm:
    """Takes the loss's branch for vLLM, which needs a GPU to generate."""

    def _prepare_inputs(self, inputs):
        self.use_vllm = False
        inputs = super()._prepare_inputs(inputs)
        self.use_vllm = True
        return inputs | {"sampling_per_token_logps": -3.2 - inputs["completion_ids"] / 40}


class ExchangeCounter(TrainerCallback):
    """Counts the exchanges beside the gradient's, and notes the count at each log line."""

    decides_alike = True

    def __init__(self):
        self.names, self.at_logs = [], []

    def on_log(self, *_, **__):
        self.at_logs.append(len(self.names))

    @contextmanager
    def watch(self, trainer):
        def count(owner, name):
            def call(*args, stock=getattr(owner, name), **kwargs):  # noqa: B008
                self.names.append(name)
                return stock(*args, **kwargs)

            patches.setattr(owner, name, call)

        trainer.add_callback(self)
        with pytest.MonkeyPatch.context() as patches:
            for name in ("_gpu_gather", "_gpu_gather_object"):
                count(sys.modules["accelerate.utils.operations"], name)
            count(trainer.accelerator, "reduce")
            count(sys.modules["hf_decentral.sync.transport.messages"], "_gather_bytes")
            yield


def observe(trainer):
    start, counter = runs.weights(trainer.model), ExchangeCounter()
    with counter.watch(trainer):
        share = trainer.train().metrics.get("sync_share_0")
        counter.names.clear()
        trainer.evaluate()
    return {
        "change": (runs.weights(trainer.model) - start).tolist(),
        "logs": trainer.state.log_history,
        "texts": [repr(getattr(trainer, "_logs", {}).get(name)) for name in ("prompt", "completion")],
        "columns": dict(getattr(trainer, "_logs", {}).get("extra", {})),
        "share": share,
        "step": counter.at_logs[1] - counter.at_logs[0],
        "evaluation": counter.names,
    }


def compare(rank, folder, name, balance, options):
    options = dict(options)
    if rows := options.pop("rows", None):
        options["data"] = make_data(name, rows)
    version = options.pop("versions", [trl.__version__] * 2)[rank]
    stock = observe(make_trainer(folder, name, **options))
    with patch.object(sys.modules["trl"], "__version__", version):
        return stock, observe(make_trainer(folder, name, balance, **options))


def check_precomputing(rank, folder):
    """Precompute with a cache on no disk, on both, and on only the first; then without cache files."""
    for name, column in (("DPO", "ref_chosen_logps"), ("KTO", "ref_logps")):
        shared, own = Path(folder, name), Path(folder, f"{name}{rank}")
        stock = make_trainer(folder, name)
        for disk in (own,) if rank else (own, shared):
            stock.train_dataset.save_to_disk(disk)
        torch.distributed.barrier()
        ours = make_trainer(folder, name, "equal", precompute_ref_log_probs=True)
        stock._precompute_model_hash = ours._precompute_model_hash
        expected = list(stock._precompute_ref_logps(load_from_disk(shared), "train", 2)[column])
        assert list(ours.train_dataset[column]) == expected
        for attempt in range(3):
            if attempt == 2 and rank:
                next(own.glob("cache-*")).unlink()
            with patch.object(ours, "compute_ref_log_probs", wraps=ours.compute_ref_log_probs) as compute:
                assert list(ours._precompute_ref_logps(load_from_disk(own), "train", 2)[column]) == expected
            assert compute.called == (attempt != 1)

    def ask_on_one_rank(trainer, dataset):
        return rank or Path(dataset._get_cache_file_path("name")).parent

    with (
        patch.object(sys.modules["trl"], "__version__", UNTESTED["versions"][rank]),
        patch.object(type(ours), "_precompute_ref_logps", ask_on_one_rank),
    ):
        assert ours._precompute_ref_logps(load_from_disk(own)) == (rank or own)


ROW_LOSSES = {
    "loss_type": sorted(trl_table.DPO_MEANS_OVER_ROWS),
    "label_smoothing": 0.1,
    "use_weighting": True,
}
ENTROPY = {"use_adaptive_entropy": True, "entropy_coef": 0.1, "top_entropy_quantile": 0.5, "beta": 0.1}
CLIPPED = {"num_iterations": 2, "epsilon": 1e-4, "learning_rate": 1.0, "mixin": CorrectsForVllm}
# The trainer, balance and options; then the first worker's share of the tokens, and a step's
# exchanges beside the gradient.
CASES = {
    "SFT": ("SFT", "equal", {"rows": 21}, None, 2),
    "SFT, untested": ("SFT", "7,1", UNTESTED, 0.933, 2),
    "DPO": ("DPO", "equal", {"gradient_accumulation_steps": 4, "rows": 45}, None, 1),
    "DPO, balanced": ("DPO", "7,1", ROW_LOSSES, 0.923, 2),
    "DPO, sorted": ("DPO", "7,1", {"loss_type": ["aot", "sft"]}, 0.739, 2),
    "DPO, sorted and declared": (
        "DPO",
        "7,1",
        {"loss_type": ["aot", "sft"], "declared": "mean_over_rows"},
        0.739,
        2,
    ),
    "DPO, experts": (
        "DPO",
        "equal",
        {"family": "Mixtral", "averaging": "plain", "logging_steps": 2},
        None,
        None,
    ),
    "DPO, untested": ("DPO", "7,1", UNTESTED, None, None),
    "DPO, overridden": ("DPO", "equal", {"mixin": ReadsItsMetrics}, None, 3),
    "reward": ("Reward", "7,1", {"center_rewards_coefficient": 0.1}, 0.921, 2),
    "KTO": ("KTO", "equal", {"rows": 21}, None, 3),
    "KTO without KL": ("KTO", "equal", {"loss_type": "apo_zero_unpaired"}, None, 1),
    "GRPO": ("GRPO", "equal", {"gradient_accumulation_steps": 4}, None, 5),
    "GRPO, options": ("GRPO", "equal", ENTROPY | CLIPPED, None, None),
}


in_ci = pytest.mark.ci_cells("SFT", "DPO", "DPO, balanced", "reward", "KTO without KL", "GRPO")


@pytest.fixture(scope="module")
def results(request, tmp_path_factory):
    folder = str(tmp_path_factory.mktemp("trl"))
    cases = {name: (compare, folder, *case[:3]) for name, case in CASES.items()}
    return processes.run_cases(
        2, call, select_cases(request, cases) | {"separate disks": (check_precomputing, folder)}
    )


@pytest.mark.processes
@in_ci
@pytest.mark.parametrize("case", CASES)
def test_logs_and_weights_are_those_of_ddp(results, case):
    for stock, ours in results[case]:
        expected, found = torch.tensor(stock["change"]), torch.tensor(ours["change"])
        assert (found - expected).norm() < 1e-3 * expected.norm()
        assert (ours["texts"], ours["columns"]) == (stock["texts"], stock["columns"])
        for expected, found in zip(stock["logs"], ours["logs"], strict=True):
            names = [name for name in expected if not name.endswith(("time", "second", "flos"))]
            assert {n: found[n] for n in names} == pytest.approx({n: expected[n] for n in names}, 1e-4, 1e-5)
    assert results[case][0][1]["share"] == pytest.approx(CASES[case][3], abs=1e-3)


@pytest.mark.processes
@in_ci
@pytest.mark.parametrize("case", CASES)
def test_exchanges_of_a_logged_step(results, case):
    (stock, ours), limit = results[case][0], CASES[case][4]
    assert 0 < ours["step"] <= (limit or stock["step"] + 1)  # stock's gather of the loss is not counted


@pytest.mark.processes
@pytest.mark.parametrize("case", ["SFT", "DPO", "DPO, balanced", "reward", "KTO without KL"])
def test_an_evaluation_batch_gathers_nothing(results, case):
    stock, ours = results[case][0]
    assert "_gpu_gather" in stock["evaluation"] and "_gpu_gather" not in ours["evaluation"]


@pytest.mark.parametrize("is_remote", [False, True])
def test_a_remote_vllm_server_is_named_with_its_bytes(monkeypatch, is_remote):
    warnings = []
    monkeypatch.setattr(trl_patches, "warn_once", warnings.append)
    if is_remote:
        monkeypatch.setattr(trl_patches.network, "get_local_address_for_host", lambda host: "192.0.2.1")
    args = SimpleNamespace(
        process_index=0, use_vllm=True, vllm_mode="server", vllm_server_base_url="http://127.0.0.2:8000"
    )
    plugin = SimpleNamespace(processes=1, settings=SimpleNamespace(has_one_worker=lambda processes: True))
    model = build("LlamaForCausalLM", lora=True)
    trl_patches.patch_trl_after_init(SimpleNamespace(args=args, model=model, plugin=plugin))
    size = trl_patches.format_with_unit(4 * build("LlamaForCausalLM").num_parameters(), "B")
    assert [("127.0.0.2" in line, size in line) for line in warnings] == [(True, True)] * is_remote
