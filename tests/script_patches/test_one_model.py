"""Under gossip, a script reads and writes its model as under DDP: whoever does it, wherever, and however.

The oracle is that rule. Each worker records its weights after every step, directly from the parameters.
"""

import copy
import io
import itertools
import os
import random
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file
from torch.nn.parallel import DistributedDataParallel
from transformers import GPT2Config, GPT2LMHeadModel, PrinterCallback, TrainerCallback

from hf_decentral import (
    DecentralizedPlugin,
    DecentralizedTrainer,
    DecentralizedTrainingArguments,
)
from hf_decentral.errors import PeerLost
from hf_decentral.sync.gossip.reads.rounds import ReadRounds
from hf_decentral.sync.replicas.deferred import weight_views
from tests.plugin.loops import accelerator
from tests.processes import outcomes, run

pytestmark = pytest.mark.processes
STEPS, STEP = 8, 4  # a script acts after STEP steps, which also end its first epoch
TOKENS = torch.arange(6)[None]
METHODS = {
    "plain": {"topology": "ring", "hosts": "1,1,1"},
    "stream": {"averaging": "stream(6, 2)", "hosts": "1,1,1"},
    "nodes": {"topology": "complete", "hosts": "2,1", "gossip_between": "nodes"},
    "streaming nodes": {"averaging": "stream(6, 2)", "hosts": "2,1"},
}
EVENTS = (
    "on_step_begin", "on_pre_optimizer_step", "on_optimizer_step", "on_step_end", "on_log", "on_evaluate",
    "on_save", "on_epoch_end", "on_epoch_begin", "on_train_end",
)  # fmt: skip
PLACES = (
    *EVENTS,
    "after train()",
    "inside an epoch",
    "before a barrier",
    "after a barrier",
    "after the loop",
)
WHO = {"all": (0, 1, 2), "rank 0": (0,), "another rank": (1,)}


def flatten(model):
    return torch.nn.utils.parameters_to_vector(model.parameters()).detach().clone()


def build_model(state=None):
    with torch.random.fork_rng():
        torch.manual_seed(0)
        sizes = {"vocab_size": 16, "n_positions": 16, "n_embd": 16, "n_layer": 1, "n_head": 1}
        model = GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=0, eos_token_id=None, pad_token_id=0))
    model.loss_type = "ForCausalLM"
    if state is not None:
        model.load_state_dict({name.removeprefix("_orig_mod."): x for name, x in state.items()}, strict=False)
    return model


# ---- each way to read returns the weights that it has got ----


def read_pickle(model, save):
    file = io.BytesIO()
    torch.save(model, file)
    return flatten(torch.load(io.BytesIO(file.getvalue()), weights_only=False))


def read_in_pass(run_pass, model, save):
    seen = []
    was_training = model.training
    model.eval()
    with (
        torch.no_grad(),
        model.transformer.ln_f.register_forward_hook(lambda *_: seen.append(flatten(model))),
    ):
        run_pass(model)
    model.train(was_training)
    assert all(torch.equal(seen[0], other) for other in seen)
    return seen[0]


READS = {
    "state_dict": lambda model, save: flatten(build_model(model.state_dict())),
    "torch.save": read_pickle,
    "deepcopy": lambda model, save: flatten(copy.deepcopy(model)),
    "save_model": lambda model, save: flatten(build_model(save())),
    "a pass": partial(read_in_pass, lambda model: model(TOKENS)),
    "a part's pass": partial(read_in_pass, lambda model: model.transformer(TOKENS)),
    "generate": partial(read_in_pass, lambda model: model.generate(TOKENS, max_new_tokens=2)),
}


def write_by_load(model, weights):
    source = build_model()
    torch.nn.utils.vector_to_parameters(weights.clone(), source.parameters())
    getattr(model, "_orig_mod", model).load_state_dict(source.state_dict())


def write_by_data(model, weights):
    params = list(model.parameters())
    for p, values in zip(params, weights.split([p.numel() for p in params]), strict=True):
        p.data.copy_(values.view_as(p))


WRITES = {"nothing": None, "load_state_dict": write_by_load, ".data": write_by_data}


class Script(NamedTuple):
    method: str
    place: str
    who: str
    read: str
    write: str
    undoes_write: bool  # as after the evaluation of a moving average
    company: str = "none"  # a thread that copies the weights all the time, or a signal's handler that reads
    is_compiled: bool = False  # this and the next concern loops
    has_side_group: bool = False


def draw_scripts(seed):
    """Return scripts in which each value of each field occurs, in random combinations."""
    generator = random.Random(seed)

    def deal(values):
        dealt = list(itertools.islice(itertools.cycle(values), len(PLACES)))
        generator.shuffle(dealt)
        return dealt

    fields = METHODS, PLACES, WHO, READS, ["nothing", *WRITES], (False, True)
    fields += ("none", "thread", "signal"), (False, True), (False, True)
    scripts = map(Script, *map(deal, fields))
    # Under DDP too, training cannot continue from a write that only some workers keep.
    return [script._replace(undoes_write=script.undoes_write or script.who != "all") for script in scripts]


def make_written_weights(rank):
    return flatten(build_model()) + 1 + 0.01 * rank


class Actor(TrainerCallback):
    """Does what a script says at its place, and records the rest."""

    def __init__(self, script, folder):
        self.script = script
        self.folder = Path(folder, str(dist.get_rank()))
        self.weights = {}
        self.seen = self.seen_at = None

    def record_steps(self, model, optimizer):
        def record(*_):
            self.weights[len(self.weights) + 1] = flatten(model)

        optimizer.register_step_post_hook(record)

    def act(self, place, model, save):
        script = self.script
        is_due = len(self.weights) == STEP or "after t" in place or place == "on_train_end"
        if place != script.place or not is_due or self.seen_at or dist.get_rank() not in WHO[script.who]:
            return
        self.seen_at = len(self.weights)
        write = WRITES[script.write]
        own = flatten(model)
        if write:
            write(model, make_written_weights(dist.get_rank()))
        with self._interrupt_rounds(model) as seen_by_handler:
            self.seen = READS[script.read](model, partial(self._save, save))
        assert all(torch.equal(other, self.seen) for other in seen_by_handler)
        assert torch.equal(READS["state_dict"](model, None), self.seen)
        if write and script.undoes_write:
            write(model, own)

    @contextmanager
    def _interrupt_rounds(self, model):
        """Have a signal arrive in the middle of each round that the script runs, and its handler read."""
        seen = []
        answer = ReadRounds._answer

        def signal_and_answer(*args):
            if self.script.company == "signal" and threading.current_thread() is threading.main_thread():
                signal.raise_signal(signal.SIGUSR2)
            answer(*args)

        previous = signal.signal(signal.SIGUSR2, lambda *_: seen.append(READS["state_dict"](model, None)))
        with patch.object(ReadRounds, "_answer", signal_and_answer):
            yield seen
        signal.signal(signal.SIGUSR2, previous)

    @contextmanager
    def copy_in_thread(self, model):
        """Check in another thread that a LayerNorm's weights, which begin as ones, are never near zero."""
        has_ended = threading.Event()

        def copy_weights():
            while self.script.company == "thread" and not has_ended.wait(0.002):
                assert model.transformer.ln_f.state_dict()["weight"].clone().min() > 0.5

        with ThreadPoolExecutor(1) as thread:
            copying = thread.submit(copy_weights)
            try:
                yield
            finally:
                has_ended.set()
            copying.result()
        weight_views.holders.clear()

    def _save(self, save):
        if not any(path.is_file() for path in self.folder.glob("saved/*")):
            save(str(self.folder / "saved"))
        return load_file(self.folder / "saved/model.safetensors")


def run_trainer(actor, settings):
    often = {"eval_strategy": "steps", "eval_steps": STEP, "logging_steps": STEP, "save_steps": STEP}
    args = DecentralizedTrainingArguments(
        str(actor.folder.parent), optim="accumadamw", learning_rate=0.01, lr_scheduler_type="constant",
        max_steps=STEPS, per_device_train_batch_size=2, use_cpu=True, disable_tqdm=True, report_to="none",
        **often, **settings,
    )  # fmt: skip
    rows = [{"input_ids": ids, "labels": ids} for ids in torch.randint(16, (6 * STEP, 6))]
    trainer = DecentralizedTrainer(build_model(), args, train_dataset=rows, eval_dataset=rows[:3])

    def handle(event, self, args, state, control, **kwargs):
        if event == "on_train_begin":
            actor.record_steps(trainer.model, trainer.optimizer.optimizer)
        actor.act(event, trainer.model, trainer.save_model)

    events = {
        event: lambda *args, event=event, **_: handle(event, *args) for event in (*EVENTS, "on_train_begin")
    }
    trainer.add_callback(type("Acts", (TrainerCallback,), events))
    trainer.remove_callback(PrinterCallback)
    with actor.copy_in_thread(trainer.model):
        trainer.train()
    actor.act("after train()", trainer.model, trainer.save_model)
    trainer.plugin.gather(None)


def run_loop(actor, settings):
    own = accelerator()
    plugin = DecentralizedPlugin(**settings).attach(own)
    model = build_model()
    given = torch.compile(model, backend="eager") if actor.script.is_compiled else model
    prepared, optimizer = own.prepare(given, plugin.optimizer(model, lr=0.01))
    assert type(prepared) is DistributedDataParallel and prepared.module is given
    group = dist.new_group(backend="gloo") if actor.script.has_side_group else None
    actor.record_steps(model, optimizer.optimizer)
    act = partial(actor.act, model=given, save=partial(own.save_model, prepared))
    with actor.copy_in_thread(model):
        for batch in torch.randint(16, (STEPS, 3, 2, 6))[:, own.process_index]:
            own.backward(prepared(batch, labels=batch).loss)
            optimizer.step()
            optimizer.zero_grad()
            act("inside an epoch")
            if len(actor.weights) == STEP and "barrier" in actor.script.place:
                act("before a barrier")
                dist.barrier(group)
                act("after a barrier")
    act("after the loop")
    dist.barrier(group)
    own.free_memory()


def play(rank, scripts, folder):
    accelerator()  # which sets the variables of a launch
    # Tracing would take many seconds. test_every_route.py traces a smaller model.
    torch.compiler.set_stance("force_eager")
    results = []
    for number, script in enumerate(scripts):
        torch.manual_seed(0)
        actor = Actor(script, f"{folder}/{number}")
        is_trainer = script.place in (*EVENTS, "after train()")
        (run_trainer if is_trainer else run_loop)(actor, METHODS[script.method])
        results.append((actor.weights, actor.seen, actor.seen_at))
    return results


def check_read(script, results):
    readers = WHO[script.who]
    if WRITES[script.write] and script.place in ("on_evaluate", "on_save"):  # a limit that the manual gives
        assert all(torch.equal(results[rank][1], make_written_weights(rank)) for rank in readers)
        return
    _, seen, step = results[readers[0]]
    assert all(torch.equal(results[rank][1], seen) for rank in readers)
    if WRITES[script.write]:
        torch.testing.assert_close(seen, torch.stack(list(map(make_written_weights, readers))).mean(0))
        return

    # The others' weights serve as they are, if they have gone on before a lone reader has asked.
    steps = [[step] if rank in readers else range(step, STEPS + 1) for rank in range(3)]
    means = []
    for chosen in itertools.product(*steps):
        weights = [results[rank][0][k] for rank, k in enumerate(chosen)]
        means.append(sum(weights) / 3)
        if "nodes" in script.method:  # a node counts as one worker, or as its processes
            means.append((weights[0] + weights[2]) / 2)
    error = min(torch.dist(seen, mean) for mean in means)
    disagreement = torch.dist(results[0][0][step], results[2][0][step])
    assert error < (0.25 if "stream" in script.method else 1e-4) * disagreement


def check_training(script, results, undisturbed):
    has_written = WRITES[script.write] and results[WHO[script.who][0]][2] < STEPS
    for (weights, _, _), (expected, _, _) in zip(results, undisturbed, strict=True):
        if not has_written:
            assert torch.equal(weights[STEPS], expected[STEPS]), "reading has changed the training"
        elif script.undoes_write:
            assert (weights[STEPS] - expected[STEPS]).abs().mean() < 0.01, "the second write is lost"
        else:
            assert (weights[STEP + 1] - make_written_weights(1)).abs().mean() < 0.05, "the write is lost"


def without_acts(script):
    place = "after train()" if script.place in (*EVENTS, "after train()") else "after the loop"
    return Script(script.method, place, "all", "state_dict", "nothing", True)


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.exhaustive
def test_a_script_reads_the_mean_and_keeps_what_it_writes(tmp_path, seed):
    scripts = draw_scripts(seed)
    played = list(dict.fromkeys([*scripts, *map(without_acts, scripts)]))
    results = dict(zip(played, zip(*run(3, play, played, str(tmp_path)), strict=True), strict=True))
    failures = []
    for script in scripts:
        try:
            check_read(script, results[script])
            check_training(script, results[script], results[without_acts(script)])
        except AssertionError as error:
            failures.append(f"{script}: {error!s:.300}")
    assert not failures, "\n".join(failures)


def compare_with_ddp(rank):
    stock = accelerator().prepare(build_model())
    for settings in METHODS.values():
        own = accelerator()
        plugin = DecentralizedPlugin(**settings).attach(own)
        model = build_model()
        prepared, _ = own.prepare(model, plugin.optimizer(model))
        assert type(prepared) is type(stock)
        assert own.unwrap_model(prepared) is model
        assert list(prepared.state_dict()) == list(stock.state_dict())
        assert dict(prepared.named_parameters()).keys() == dict(stock.named_parameters()).keys()
        for value, source in enumerate((stock, stock.module)):  # 0.8.0 saved the bare model's names
            prepared.load_state_dict({name: x * 0 + value for name, x in source.state_dict().items()})
            assert flatten(model).eq(value).all()
        own.free_memory()


def test_the_prepared_model_looks_like_that_of_ddp():
    run(3, compare_with_ddp)


def put_back(model):
    own = flatten(model)
    write_by_data(model, own + 1)
    model.state_dict()
    write_by_data(model, own)


def reorder_over_the_mean(model):
    model.state_dict()
    model.transformer.wpe.weight.data.copy_(model.transformer.wpe.weight.flip(0))


def act_alone_and_read(rank):
    """Return for each act how far the first worker's next read is from the mean."""
    found = {}
    for act in (put_back, torch.nn.Module.double, lambda x: x.requires_grad_(False), reorder_over_the_mean):
        own = accelerator()
        plugin = DecentralizedPlugin("ring").attach(own)
        model = build_model()
        prepared, optimizer = own.prepare(model, plugin.optimizer(model, lr=0.01))
        own.backward(prepared(TOKENS + rank, labels=TOKENS).loss)
        optimizer.step()
        expected = build_model()
        write_by_data(expected, sum(plugin.gather(flatten(model))) / 2)
        if act is reorder_over_the_mean:
            act(expected)
        if rank == 0:
            act(model)
            found[act] = torch.dist(READS["state_dict"](model, None), flatten(expected))
        dist.barrier()
    return list(found.values())


def test_a_lone_reader_gets_the_mean_after_it_has_put_back_cast_frozen_or_reordered_weights():
    distances = run(2, act_alone_and_read)[0]
    assert len(distances) == 4 and max(distances) < 1e-5, distances


def read_while_a_worker_fails(rank):
    own = accelerator()
    plugin = DecentralizedPlugin("ring", comm_timeout=200).attach(own)
    model = build_model()
    prepared, optimizer = own.prepare(model, plugin.optimizer(model))
    own.backward(prepared(TOKENS + rank, labels=TOKENS).loss)
    optimizer.step()
    if rank == 2:  # it fails after it has promised its weights
        patch("hf_decentral.sync.gossip.reads.model.compute_means", lambda *_: os._exit(3)).start()
    dist.barrier()
    if rank == 2:
        time.sleep(60)
    began = time.monotonic()
    with pytest.raises(PeerLost):
        model.state_dict()
    return time.monotonic() - began


def test_a_worker_that_fails_during_a_read_is_an_error_without_a_timeout():
    *readers, failed = outcomes(3, read_while_a_worker_fails)
    assert failed.exit_code == 3
    assert all(reader.value < 50 for reader in readers), readers
