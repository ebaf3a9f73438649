"""A signal to one worker makes all save at one step and exit, and the resumed run is exact."""

import multiprocessing
import os
import signal
import threading
import time
from pathlib import Path

import psutil
import pytest
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

from hf_decentral.errors import CheckpointError, PeerLost
from hf_decentral.job.checkpoint import preemption, signals
from hf_decentral.job.checkpoint.folder import JIT_MARKER, is_checkpoint_complete
from hf_decentral.job.checkpoint.preemption import Preempted, StopSignalCoordinator
from tests.plugin.loops import Run
from tests.processes import outcomes, run
from tests.sync.handlers.loops import HANDLERS, Loop
from tests.trainer import runs
from tests.trainer.signals import SignalAt

pytestmark = pytest.mark.processes
DEFAULTS = {signal.SIGTERM: signal.SIG_DFL, signal.SIGINT: signal.default_int_handler}


def default_handlers():
    """A shell makes its background jobs ignore SIGINT."""
    for number, handler in DEFAULTS.items():
        signal.signal(number, handler)


def stop_a_loop(rank, name, how):
    loop = Loop(how)
    with pytest.raises(KeyboardInterrupt) as stop:  # noqa: PT012
        for step in range(20):
            if (rank, step) == (1, 2):
                signal.raise_signal(signal.SIGINT)
            loop.train([step])
            loop.plugin.exit_if_preempted(f"loop-{name}")
    assert stop.value.code == 130 and loop.plugin.gather(step) == [step] * 2
    again = Loop(how)
    again.accelerator.load_state(f"loop-{name}")
    assert torch.equal(again.train([20, 21]), loop.train([20, 21]))


def stop_a_trainer(rank, name, how):
    settings = {**how, "hosts": "1,1", "max_steps": 7, "dropout": 0.1}
    settings["enable_jit_checkpoint"] = name in ("gossip", "allreduce")
    whole = runs.shallow_trainer(name, **settings)
    whole.train()
    with pytest.raises(Preempted) as stop:
        runs.shallow_trainer(name, **settings, callbacks=[SignalAt(2)]).train("auto")
    (checkpoint,) = Path(name).glob("checkpoint-*")
    assert stop.value.code == 143 and is_checkpoint_complete(checkpoint)
    dist.barrier()
    for step, file in ((8, JIT_MARKER), (9, "trainer_state.json")):
        Path(name, f"checkpoint-{step}").mkdir(exist_ok=True)
        Path(name, f"checkpoint-{step}", file).write_text("{")
    steps = runs.Replicas()
    again = runs.shallow_trainer(name, **settings, callbacks=[steps])
    with pytest.raises(CheckpointError, match=JIT_MARKER):
        again.train(f"{name}/checkpoint-8")
    again.train("auto")
    assert checkpoint.name == f"checkpoint-{7 - len(steps.seen)}"
    assert torch.equal(runs.weights(again.model), runs.weights(whole.model))


def _every_handler(rank, folder):
    default_handlers()
    os.chdir(folder)
    for name, how in HANDLERS.items():
        stop_a_loop(rank, name, how)
        stop_a_trainer(rank, name, how)
    assert {number: signal.getsignal(number) for number in DEFAULTS} == DEFAULTS
    assert not {"signals", "preemption"} & {thread.name for thread in threading.enumerate()}


@pytest.mark.exhaustive
def test_every_handler_saves_and_resumes_exactly(tmp_path):
    run(2, _every_handler, str(tmp_path), timeout=400)


def _agreement(rank):
    watch = StopSignalCoordinator()
    assert not any(watch.should_stop() for _ in range(5 * rank))  # nobody waits for a slower worker
    dist.barrier()
    if rank == 0:
        signal.raise_signal(signal.SIGTERM)
        assert [watch.should_stop() for _ in range(6)] == [False] * 5 + [True]
    dist.barrier()  # worker 1 has answered from inside a collective
    assert rank == 0 or watch.should_stop()

    watch = StopSignalCoordinator()  # worker 1 has finished, so worker 0 finishes too
    if rank == 1:
        watch.close()
    dist.barrier()
    if rank == 0:
        signal.raise_signal(signal.SIGTERM)
    assert not any(watch.should_stop() for _ in range(3))

    watch = StopSignalCoordinator()
    if rank == 1:
        os._exit(0)
    with pytest.raises(RuntimeError):
        dist.barrier()
    preemption._ANSWER_SECONDS = 0.1
    signal.raise_signal(signal.SIGTERM)
    with pytest.raises(PeerLost, match="no answer from worker 1"):
        watch.should_stop()


def test_workers_that_are_ahead_finished_or_dead():
    run(2, _agreement)


def _one_worker(rank, folder):
    default_handlers()
    multiprocessing.set_start_method("fork", force=True)  # as in a launched script
    loop = Run(gradient_accumulation_steps=4)
    with pytest.raises(CheckpointError, match="was given None"):
        loop.plugin.exit_if_preempted()
    seen = []
    with pytest.raises(Preempted):  # noqa: PT012
        for x, y in DataLoader(loop.loader.dataset, 4, num_workers=1, prefetch_factor=1):
            seen.append(loop.step(x, y))
            loop.plugin.exit_if_preempted(Path(folder, "loop"))
            for process in psutil.Process().children():  # from another sender than its parent
                os.system(f"kill -TERM {process.pid}; kill -INT {process.pid}")
            signal.raise_signal(signal.SIGTERM)
    assert len(seen) == 4 and is_checkpoint_complete(Path(folder, "loop"))
    other = Run(gradient_accumulation_steps=3)
    other.accelerator.load_state(Path(folder, "loop"))
    other.train(3)
    assert other.accelerator.sync_gradients  # the new window starts at the checkpoint

    batches = iter(DataLoader(range(9), num_workers=1))
    next(batches)
    batches._workers[0].terminate()  # as multiprocessing does at exit
    batches._workers[0].join()

    epochs = {"train_dataset": runs.Rows(4), "max_steps": 3, "eval_strategy": "epoch"}
    trainer = runs.shallow_trainer(folder, **epochs, callbacks=[SignalAt(2)])
    with pytest.raises(Preempted):
        trainer.train()
    assert "eval_loss" in Path(folder, "checkpoint-2", "trainer_state.json").read_text()
    assert runs.shallow_trainer(folder, **epochs, callbacks=[SignalAt(3)]).train(True).global_step == 3
    with pytest.raises(Preempted):  # that signal came in the last step, and stops the next training
        runs.shallow_trainer(folder, max_steps=2).train()

    signal.signal(signal.SIGTERM, lambda *_: seen.clear())
    assert (
        runs.shallow_trainer(folder, max_steps=2, callbacks=[SignalAt(1)]).train().global_step == 2
        and not seen
    )
    loop.plugin.exit_if_preempted(folder)
    loop.accelerator.end_training()
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler


def test_loader_processes_accumulation_epoch_ends_and_own_handlers(tmp_path):
    run(1, _one_worker, str(tmp_path))


def _second_signal(rank):
    default_handlers()
    deferred = signals.DeferredSignalHandler()

    def press():
        os.kill(os.getpid(), signal.SIGINT)
        while True:
            time.sleep(0.1)
            if deferred.received:
                os.kill(os.getpid(), signals.SIGNALS[rank])

    threading.Thread(target=press, daemon=True).start()
    dist.HashStore().wait(["never"])  # blocks outside Python, like a collective


def test_a_second_ctrl_c_ends_a_blocked_process():
    assert [outcome.exit_code for outcome in outcomes(2, _second_signal)] == [130, 130]
