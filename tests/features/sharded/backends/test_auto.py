"""``method=auto`` shards inside the nodes where that helps and works, and otherwise runs the stock job."""

import os
from contextlib import contextmanager
from copy import deepcopy
from pathlib import Path
from unittest.mock import patch

import pytest
import torch.distributed as dist
from accelerate import Accelerator, DeepSpeedPlugin, ParallelismConfig, PartialState
from torch.optim import AdamW
from torch.utils.data import DataLoader
from transformers import LlamaConfig

from hf_decentral import DecentralizedPlugin, DecentralizedTrainer
from hf_decentral.features.sharded.node_memory import Capacity
from hf_decentral.job.checkpoint.folder import was_written_by_hf_decentral
from hf_decentral.sync.gossip.averaging import is_stream
from hf_decentral.utils.launched import LaunchInfo
from tests.cells import select_cases
from tests.features.auto.links import ChangesLink, long_steps, measured_link, short_windows, streaming_loops
from tests.features.sharded.backends import jobs
from tests.features.sharded.deepspeed import runs
from tests.features.sharded.fsdp import jobs as fsdp_jobs
from tests.versions import needs_fsdp_on_cpus

pytestmark = [pytest.mark.processes, needs_fsdp_on_cpus, pytest.mark.exhaustive]
AUTO = {"method": "auto", "topology": None, "optim": "adamw_torch"}
OFF = AUTO | {"method": "off"}
# The model has 11 kB, so links from 1.8 Mbit/s send it in no time.
FAST, NEARLY_FAST, NEARLY_SLOW, SLOW = 1e10, 1.5e6, 2.2e6, 1e5
FAST_LINK = "a fast link"


def give_link(bits_per_second):
    """Return a context in which the launcher has measured the link, so that a busy machine does not count."""
    return patch.dict(os.environ, LaunchInfo(link=bits_per_second).to_environment())


def train(folder, library, link, checkpoint=None, **options):
    """Return the obstacle, or None if the nodes are the workers, and the weights."""
    with give_link(link), jobs.open_trainer(folder, library, **AUTO | options) as trainer:
        trainer.train(checkpoint and str(folder / checkpoint))
        plugin = trainer.plugin
        obstacle = plugin.handler.state.choice.obstacle if plugin.backend.obstacle else None
        return obstacle, jobs.read_weights(trainer.model)


@contextmanager
def open_loop(library, suffix=""):
    """Yield a loop's plugin, and its prepared model, optimizer and loader."""
    version, options = jobs.LIBRARIES[library]
    stage = options["stage"]
    with fsdp_jobs.launch(version):
        runs.start_again(stage)
        PartialState(cpu=True)
        config = runs.make_config(stage, None, {"gradient_clipping": 0.3, "gradient_accumulation_steps": 1})
        accelerator = Accelerator(deepspeed_plugin=DeepSpeedPlugin(config) if stage else None)
        model = runs.load_model(suffix=suffix).train()
        plugin = DecentralizedPlugin(method="auto").attach(accelerator, model)
        loader = DataLoader(runs.make_samples(are_uneven=False), 3)
        optimizer = AdamW(model.parameters(), 1e-2, eps=1e-4)
        yield plugin, *accelerator.prepare(model, optimizer, loader)


def run_loop(folder, library, link, resumes=False):
    """Return the same as ``train`` for a loop, and the steps that it took."""
    with give_link(link), open_loop(library) as (plugin, model, optimizer, loader):
        accelerator = plugin.accelerator
        if resumes:
            accelerator.load_state(folder)
        steps = []
        for step, (batch,) in plugin.batches(loader, runs.STEPS):
            runs.take_step(accelerator, model, optimizer, batch)
            steps.append(step)
            if step == 1:
                accelerator.save_state(folder)
                dist.barrier()
        return plugin.backend.obstacle or None, jobs.read_weights(accelerator.unwrap_model(model)), steps


def compare_with_stock(folder, library, link=SLOW, host_bytes=10**12, **options):
    # Only the second node is small.
    capacity = Capacity(None, host_bytes if runs.get_node() else 10**12)
    with patch.object(Capacity, "read", lambda device: capacity):
        obstacle, weights = train(folder, library, link, max_steps=2, **deepcopy(options))
    return obstacle, weights, jobs.train(folder, library, max_steps=2, **OFF, **deepcopy(options))


def train_with_model_init(folder):
    with give_link(SLOW):
        args = runs.make_arguments(folder, 3, max_steps=1, **AUTO)
        trainer = DecentralizedTrainer(
            args=args, model_init=lambda: runs.load_model(), train_dataset=runs.make_samples()
        )
        trainer.train()
    return trainer.plugin.handler.state.choice.obstacle


def resume(folder, library, links, is_loop=False, has_own_disk=False, **options):
    folder = runs.enter_own_disk(folder) if has_own_disk else folder
    with long_steps():  # with short ones, the slow link would make the run turn to the stream
        if is_loop:
            return run_loop(folder, library, links[0]), run_loop(folder, library, links[1], resumes=True)
        whole = train(folder, library, links[0], **runs.SAVES, **options)
        return whole, train(folder, library, links[1], "checkpoint-2", **options)


def save_over_sharded_nodes(folder):
    run_loop(folder, "FSDP2", SLOW)
    run_loop(folder, "FSDP2", FAST)
    return was_written_by_hf_decentral(Path(folder))


def stream_in_trainer(folder, library, resumes, **options):
    options = (
        deepcopy(options)
        | AUTO
        | {"suffix": " wide", "max_steps": 10, "save_strategy": "steps", "save_steps": 7}
    )
    with jobs.open_trainer(folder, library, **options) as trainer:
        trainer.train(str(folder / "checkpoint-7") if resumes else None)
        return trainer.plugin, jobs.read_weights(trainer.model)


@streaming_loops()
def stream_in_loop(folder, library, resumes):
    with open_loop(library, " wide") as (plugin, model, optimizer, loader):
        accelerator = plugin.accelerator
        if resumes:
            accelerator.load_state(folder)
        for step, (batch,) in plugin.batches(loader, 10):
            runs.take_step(accelerator, model, optimizer, batch)
            if step == 6:
                accelerator.save_state(folder)
        return plugin, jobs.read_weights(accelerator.unwrap_model(model))


def stream_and_resume(folder, library, run, **options):
    """Return the weights of a run that turns to the stream, and of one that resumes from its checkpoint."""
    weights = []
    for resumes in (False, True):
        with measured_link(1000):
            plugin, final = run(folder, library, resumes, **options)
        assert is_stream(plugin.averaging) and len(plugin.handles) == 1, plugin.handler.state.choice
        assert plugin.handler.state.choice.is_from_checkpoint == resumes
        weights.append(final)
    return weights


def leave_stream(folder, library, run, has_own_disk=False):
    """Return the weights of a stream, and of the stock job that resumes from it on a fast link."""
    folder = runs.enter_own_disk(folder) if has_own_disk else folder
    with measured_link(1000):
        _, streamed = run(folder, library, False)
    with give_link(FAST):
        plugin, resumed = run(folder, library, True)
    assert plugin.backend.obstacle == FAST_LINK
    return streamed, resumed


def return_from_stream(folder, library):
    """Return the methods of a Trainer whose link becomes fast, its weights, and those of All-Reduce."""
    options = AUTO | {"suffix": " wide", "max_steps": 30}
    with (
        measured_link(1000) as link,
        short_windows(),
        jobs.open_trainer(folder, library, **options) as trainer,
    ):
        callback = ChangesLink(link, {8: 0.001})
        callback.plugin = trainer.plugin
        trainer.add_callback(callback)
        trainer.train()
        weights = jobs.read_weights(trainer.model)
    return callback.methods, weights, jobs.train(folder, library, **options | OFF)


@streaming_loops()
def resume_from_engine_files(folder):
    """Return the master weights after a step of All-Reduce from a stream's ``engine.save_checkpoint``."""
    with measured_link(1000):
        with open_loop("ZeRO-2", " wide") as (plugin, engine, optimizer, loader):
            for batch in loader:
                runs.take_step(plugin.accelerator, engine, optimizer, batch)
            assert plugin.gossips
            engine.save_checkpoint(folder)
        with open_loop("ZeRO-2", " wide") as (plugin, engine, optimizer, loader):
            engine.load_checkpoint(folder)
            runs.take_step(plugin.accelerator, engine, optimizer, next(iter(loader)))
            return jobs.read_weights(engine.module)


TOO_LARGE = "a sharded model that does not fit one machine"
REPLICAS = ParallelismConfig(dp_replicate_size=2, dp_shard_size=2)
# The obstacle, and the job.
STOCK_JOBS = {
    "FSDP2 on a fast link": (FAST_LINK, {"library": "FSDP2", "link": FAST}),
    "ZeRO-3 on a fast link": (FAST_LINK, {"library": "ZeRO-3", "link": FAST}),
    "ZeRO-3 too large": (TOO_LARGE, {"library": "ZeRO-3", "host_bytes": 80_000}),
    "ZeRO-0": ("ZeRO with stage 0", {"library": "ZeRO-2", "zero": {"stage": 0}}),
    "FSDP2 too large": (TOO_LARGE, {"library": "FSDP2", "host_bytes": 80_000}),
    "a declared mesh": (FAST_LINK, {"library": "FSDP2", "link": FAST, "parallelism_config": REPLICAS}),
    "FSDP1": ("FSDP1 instead of `fsdp_version: 2`", {"library": "FSDP1"}),
    "one node": ("a job on one machine", {"library": "ZeRO-2", "hosts": "1"}),
    "one GPU each": ("FSDP on a machine with one GPU", {"library": "FSDP2", "hosts": "1,1,1,1"}),
    "unequal": (
        "DeepSpeed on machines with different numbers of GPUs",
        {"library": "ZeRO-3", "hosts": "3,1"},
    ),
}
CHANGED_LINKS = {
    f"{library} {name} {change}": {"library": library, "links": links, **options}
    for library in ("FSDP2", "ZeRO-2", "ZeRO-3")
    for name, options in {"Trainer": {}, "loop": {"is_loop": True}}.items()
    for change, links in {"faster": (SLOW, FAST), "slower": (FAST, SLOW)}.items()
}
CHANGED_LINKS["two disks"] = {"library": "ZeRO-3", "links": (SLOW, FAST), "has_own_disk": True}
SIMILAR_LINKS = {
    "stays inside": {"library": "FSDP2", "links": (NEARLY_FAST, NEARLY_SLOW)},
    "stays stock": {"library": "ZeRO-2", "links": (NEARLY_SLOW, NEARLY_FAST)},
}
STREAMS = {
    f"{library} {name} stream": {"library": library, "run": run}
    for library in ("FSDP2", "ZeRO-2", "ZeRO-3")
    for name, run in {"Trainer": stream_in_trainer, "loop": stream_in_loop}.items()
}
STREAMS |= {
    f"{library} {name} stream": STREAMS[f"{library} Trainer stream"] | options
    for library in ("FSDP2", "ZeRO-3")
    for name, options in {
        "LoRA": {"has_lora": True},
        "accumulating bf16": {"gradient_accumulation_steps": 2, "bf16": True},
    }.items()
}
STREAMS["one process a node stream"] = STREAMS["ZeRO-3 Trainer stream"] | {"nodes": 4}
STREAMS["declared mesh stream"] = STREAMS["FSDP2 Trainer stream"] | {"parallelism_config": REPLICAS}
RETURNS = "FSDP2", "ZeRO-2", "ZeRO-3"
LEFT_STREAMS = {
    "FSDP2 Trainer leaves": STREAMS["FSDP2 Trainer stream"],
    "FSDP2 loop leaves": STREAMS["FSDP2 loop stream"],
    "ZeRO-2 loop leaves": STREAMS["ZeRO-2 loop stream"],
    "ZeRO-3 Trainer leaves": STREAMS["ZeRO-3 Trainer stream"] | {"has_own_disk": True},
}


@pytest.fixture(scope="module")
def results(request, tmp_path_factory):
    root = tmp_path_factory.mktemp("auto")
    runs.write_model(root / "model")
    runs.write_model(
        root / "model wide", LlamaConfig(**runs.SIZES | {"hidden_size": 64, "intermediate_size": 96})
    )
    cases = {name: (compare_with_stock, job) for name, (_, job) in STOCK_JOBS.items()}
    cases |= {name: (resume, job) for name, job in (CHANGED_LINKS | SIMILAR_LINKS).items()}
    cases |= {name: (stream_and_resume, job) for name, job in STREAMS.items()}
    cases |= {name: (leave_stream, job) for name, job in LEFT_STREAMS.items()}
    cases |= {name: (return_from_stream, {"library": name}) for name in RETURNS}
    cases["engine files"] = resume_from_engine_files, {}
    cases["one folder"] = save_over_sharded_nodes, {}
    cases["model_init"] = train_with_model_init, {}
    return runs.run_on_nodes(2, root, select_cases(request, cases))


@pytest.mark.parametrize("name", STOCK_JOBS)
def test_the_job_stays_the_stock_job_bit_for_bit(results, name):
    for obstacle, weights, stock in results[name]:
        assert obstacle == STOCK_JOBS[name][0]
        runs.assert_close(weights, stock)


@pytest.mark.parametrize("name", ["model_init"])
def test_a_model_that_is_not_known_in_time_stays_stock(results, name):
    assert all("unknown size" in obstacle for obstacle in results[name])


@pytest.mark.parametrize("name", CHANGED_LINKS)
def test_a_resume_follows_a_changed_link(results, name):
    expected = [FAST_LINK if link == FAST else None for link in CHANGED_LINKS[name]["links"]]
    for whole, resumed in results[name]:
        assert [whole[0], resumed[0]] == expected
        runs.assert_close(resumed[1], whole[1], 1e-5)  # this model is too small to be quantized
        assert resumed[2:] in ((), ([2, 3],))


@pytest.mark.parametrize("name", SIMILAR_LINKS)
def test_a_resume_on_a_similar_link_is_exact(results, name):
    for whole, resumed in results[name]:
        assert resumed[0] == whole[0] == (FAST_LINK if name == "stays stock" else None)
        runs.assert_close(resumed[1], whole[1])


@pytest.mark.parametrize("name", STREAMS)
def test_a_run_turns_to_the_stream_and_resumes_it_exactly(results, name):
    runs.assert_resumed_exactly(results[name])


@pytest.mark.parametrize("name", RETURNS)
def test_a_run_returns_from_the_stream_with_equal_nodes(results, name):
    for methods, weights, stock in results[name]:
        assert methods[0] == "stream" and methods[-5:] == [("allreduce", "plain")] * 5
        runs.assert_close(weights, results[name][0][1])
        runs.assert_close(weights, stock, 0.15)  # half of the 30 steps of at most the learning rate


@pytest.mark.parametrize("name", LEFT_STREAMS)
def test_the_stock_job_resumes_from_a_stream(results, name):
    for streamed, resumed in results[name]:
        runs.assert_close(resumed, results[name][0][1])
        runs.assert_close(resumed, streamed, 0.05)  # three steps of at most the learning rate, in each run


@pytest.mark.parametrize("name", ["engine files"])
def test_the_nodes_stay_equal_after_a_streams_engine_checkpoint(results, name):
    runs.assert_close(results[name][0], results[name][-1])


@pytest.mark.parametrize("name", ["one folder"])
def test_a_stock_save_replaces_the_checkpoint_of_sharded_nodes(results, name):
    assert not any(results[name])
