"""``topology="auto"``: a trial without exchanges, one choice for all, and checkpoints that hold it."""

from __future__ import annotations

import json
import logging
import re
import subprocess
import time
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from hf_decentral.errors import DecentralizedError, SettingsError
from hf_decentral.features.auto import topology as auto
from hf_decentral.features.auto.first_steps import (
    MIN_RESUMED_STEPS,
    TRIAL_STEPS,
    build_no_communication_topology,
)
from hf_decentral.job.config.sources import resolve_settings
from hf_decentral.job.planner import plan
from hf_decentral.job.planner.cluster import Cluster
from hf_decentral.job.planner.codec_costs import METHODS
from hf_decentral.job.planner.measured import (
    ClusterProfile,
    ModelWorkload,
    read_cluster_file,
    write_cluster_file,
)
from hf_decentral.job.planner.stream import fit_stream, format_stream
from hf_decentral.job.planner.stream_costs import derive_conditions
from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.plugin.sync_config import build_sync_config
from hf_decentral.sync.gossip import decentralize, gossip
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.transport import InMemoryTransport
from tests.features.auto.links import long_steps, only_gossip
from tests.plugin.loops import WIDTH, Run, accelerator, mean, model, same
from tests.processes import run, run_cases
from tests.scripts.launches import environment
from tests.warm import PYTHON

pytestmark = pytest.mark.processes


class Told(logging.Handler):
    """Keeps the lines that tell of a choice."""

    def __init__(self) -> None:
        super().__init__()
        self.choices: list[str] = []
        logger = logging.getLogger("hf_decentral")
        logger.setLevel(logging.INFO)
        logger.addHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        if record.getMessage().startswith("topology auto:"):
            self.choices.append(record.getMessage())


def always(topology: str, averaging: str = "plain") -> None:
    """Leave this process's runs one candidate, whatever they measure."""
    only_gossip(topology, averaging).start()


def batch(step: int, rank: int) -> tuple[Tensor, Tensor]:
    """Rows that depend on the step alone, so that a run can be stopped anywhere."""
    x = torch.randn(4, WIDTH, generator=torch.Generator().manual_seed(100 * step + rank))
    return x, x.sum(1, keepdim=True).tanh()


def steps(r: Run, begin: int, end: int) -> None:
    for step in range(begin, end):
        r.step(*batch(step, r.accelerator.process_index))


@long_steps()
def _whole(rank: int) -> dict[str, Any]:
    output, r = Told(), Run("auto")
    handle = gossip(r.optimizer)
    steps(r, 0, 5)
    with r.plugin.averaged(r.model):
        consensus = r.state()
    own = r.state()
    steps(r, 5, TRIAL_STEPS - 1)
    before = r.plugin.topology, handle.sent_bytes
    steps(r, TRIAL_STEPS - 1, TRIAL_STEPS)
    after = [p.detach().clone() for p in r.model.parameters()]
    steps(r, TRIAL_STEPS, TRIAL_STEPS + 9)
    return {
        "own": own,
        "consensus": consensus,
        "before": before,
        "after": after,
        "chosen": (r.plugin.topology, r.plugin.averaging),
        "built": (handle.topology.name, handle.plan.averaging),
        "asked": r.plugin.settings.topology,
        "steps": handle.step,
        "sent": handle.sent_bytes,
        "told": output.choices,
    }


def test_workers_train_alone_then_average_and_share_one_choice() -> None:
    results = run(3, _whole)
    assert not same(results[0]["own"], results[1]["own"])
    expected = mean([r["own"] for r in results])
    for r in results:
        for name, value in expected.items():
            torch.testing.assert_close(r["consensus"][name], value)  # also while nothing is sent
        assert r["before"] == ("auto", 0)
        assert all(torch.equal(p, q) for p, q in zip(r["after"], results[0]["after"], strict=True))
        assert r["chosen"] == r["built"] == results[0]["chosen"] and r["asked"] == "auto"
        assert r["steps"] == TRIAL_STEPS + 9 and r["sent"] > 0
    assert [len(r["told"]) for r in results] == [1, 0, 0]
    assert "a step takes 100 s" in results[0]["told"][0] and "as fast" not in results[0]["told"][0]


def _writing(rank: int, file: str) -> str:
    r = Run("auto", write_cluster=file, averaging="int8", cluster="not read.json")
    steps(r, 0, TRIAL_STEPS + 1)
    return r.plugin.averaging


@pytest.mark.exhaustive
def test_what_a_run_has_measured_is_a_file_for_the_planner(tmp_path: Path) -> None:
    file = tmp_path / "deep" / "cluster.json"
    assert run(2, _writing, str(file)) == ["int8"] * 2
    measured = read_cluster_file(file)
    assert measured.workers == 2 and measured.hosts == (0, 0) and measured.work.parameter_bytes == OWN
    assert measured.model and set(measured.work.codings) == set(METHODS)
    assert "int1" in measured.work.gradient_codings and (8, 8) in measured.work.shapes
    assert plan(measured).rows
    assert run(2, _writing, str(tmp_path)) == ["int8"] * 2  # a folder: the run goes on without the file


def test_only_auto_writes_what_it_measures() -> None:
    for settings in ({}, {"topology": "ring"}):
        with pytest.raises(SettingsError, match="Give topology='auto'"):
            resolve_settings(settings, {"DECENTRAL_WRITE_CLUSTER": "cluster.json"})
    settled = resolve_settings({"topology": "auto"}, {"DECENTRAL_WRITE_CLUSTER": "cluster.json"})
    assert settled.write_cluster == "cluster.json"


def _differing(rank: int) -> tuple[str, str]:
    r = Run("auto")
    for step in range(TRIAL_STEPS + 30):
        time.sleep(0.002 * ((rank + step) % 3))
        steps(r, step, step + 1)
    return r.plugin.topology, gossip(r.optimizer).plan.averaging


@pytest.mark.exhaustive
def test_workers_that_measure_other_times_take_the_same_method() -> None:
    assert len(set(run(3, _differing))) == 1


END, STOPS = TRIAL_STEPS + 8, (4, TRIAL_STEPS - 1, TRIAL_STEPS, TRIAL_STEPS + 5)


def _through(rank: int, folder: str, averaging: str) -> dict[str, Tensor]:
    always("ring", averaging)
    r = Run("auto", name="accumadamw")
    for step in range(END):
        if step in STOPS:
            r.accelerator.save_state(f"{folder}/{step}")
        steps(r, step, step + 1)
    return r.state()


def _again(rank: int, folder: str, stop: int, before: int, averaging: str) -> tuple[str, dict[str, Tensor]]:
    always("complete", "bf16")
    r = Run("auto", name="accumadamw", seed=50)
    steps(r, 0, before)  # in a trial of its own, or beyond it
    r.accelerator.load_state(f"{folder}/{stop}")
    loaded = r.plugin.topology
    always("ring", averaging)
    steps(r, stop, END)
    return loaded, r.state()


@pytest.fixture(scope="module")
def uninterrupted(tmp_path_factory: pytest.TempPathFactory) -> dict[str, tuple[Path, list[Any]]]:
    """Return the checkpoints and last states of two workers, by the averaging that they chose."""
    folders = {averaging: tmp_path_factory.mktemp(averaging) for averaging in ("int4", "plain")}
    ends = run_cases(2, _through, {name: (str(folder), name) for name, folder in folders.items()})
    return {name: (folder, ends[name]) for name, folder in folders.items()}


@pytest.mark.ci_cells("int4")
@pytest.mark.parametrize("averaging", ["int4", "plain"])
def test_a_resumed_run_is_bitwise_the_one_that_was_never_stopped(uninterrupted, averaging: str) -> None:
    folder, whole = uninterrupted[averaging]
    resumes = [
        (4, 2),
        (4, TRIAL_STEPS + 1),
        (TRIAL_STEPS, 0),
        (TRIAL_STEPS + 5, 3),
        (TRIAL_STEPS + 5, TRIAL_STEPS + 2),
    ]
    cases = {resume: (str(folder), *resume, averaging) for resume in resumes}
    for (stop, before), again in run_cases(2, _again, cases).items():
        manifest = json.loads((folder / str(stop) / "decentral.json").read_text())
        chosen = stop >= TRIAL_STEPS
        assert manifest["topology"] == ("ring" if chosen else "auto")
        assert manifest["averaging"] == (averaging if chosen else "plain")
        for before_it, (loaded, state) in zip(whole, again, strict=True):
            assert loaded == ("ring" if chosen else "auto")
            assert same(before_it, state), (stop, before)


@pytest.fixture(scope="module")
def checkpoints(uninterrupted) -> Path:
    """Those of two workers that chose int4, by the steps before them."""
    return uninterrupted["int4"][0]


def _late(rank: int, folder: str) -> tuple[str, str, int]:
    r = Run("auto", name="accumadamw")
    always("ring", "int8")
    r.accelerator.load_state(folder)
    steps(r, 0, MIN_RESUMED_STEPS - 1)
    before = r.plugin.topology
    steps(r, 0, 1)
    return before, r.plugin.topology, gossip(r.optimizer).step


def test_a_trial_that_is_resumed_near_its_end_times_some_steps_more(checkpoints: Path) -> None:
    results = run(2, _late, str(checkpoints / str(TRIAL_STEPS - 1)))
    assert results == [("auto", "ring", TRIAL_STEPS - 1 + MIN_RESUMED_STEPS)] * 2


def _elsewhere(rank: int, folder: str) -> tuple[str, int, str, int]:
    always("complete", "plain")
    r = Run("auto", name="accumadamw")
    steps(r, 0, TRIAL_STEPS + 1)
    r.accelerator.load_state(folder)
    loaded, step = r.plugin.topology, gossip(r.optimizer).step
    always("one_peer_exponential", "bf16")
    steps(r, 0, TRIAL_STEPS + 2)
    return loaded, step, f"{r.plugin.topology} {gossip(r.optimizer).plan.averaging}", gossip(r.optimizer).step


def test_another_number_of_workers_chooses_again(checkpoints: Path) -> None:
    folder, at = str(checkpoints / str(TRIAL_STEPS + 5)), TRIAL_STEPS + 5
    assert run(3, _elsewhere, folder) == [("auto", at, "one_peer_exponential bf16", at + TRIAL_STEPS + 2)] * 3
    assert run(1, _elsewhere, folder) == [("complete", at, "complete plain", at + TRIAL_STEPS + 2)]


def _other_run(rank: int, folder: str, topology: str, settings: dict[str, Any]) -> str:
    r = Run(topology, name="accumadamw", **settings)
    try:
        r.accelerator.load_state(folder)
    except DecentralizedError as error:
        return str(error)
    steps(r, 0, 2)
    return r.plugin.topology


def test_which_checkpoint_topologies_are_accepted(checkpoints: Path) -> None:
    trial, after = str(checkpoints / "4"), str(checkpoints / str(TRIAL_STEPS + 5))
    cases = [
        (trial, "ring", {}, "the topology"),
        (after, "ring", {"averaging": "int4"}, "ring"),
        (after, "aer", {"averaging": "int4"}, "the topology"),
        (after, "auto", {"averaging": "int8"}, "averaging 'int4'"),
        (after, "auto", {"algorithm": "ldsgd"}, "the topology"),
    ]
    results = run_cases(2, _other_run, {repr(case[:3]): case[:3] for case in cases})
    for (name, texts), (*_, expected) in zip(results.items(), cases, strict=True):
        assert all(expected in text for text in texts), (name, texts)


def _alone(rank: int) -> tuple[list[str], str]:
    output, r = Told(), Run("auto")
    steps(r, 0, TRIAL_STEPS + 2)
    return output.choices, r.plugin.topology


def test_one_worker_has_nothing_to_plan() -> None:
    [(output, topology)] = run(1, _alone)
    assert len(output) == 1 and "nothing to plan" in output[0] and topology == "complete"


def _hindered(rank: int) -> dict[str, Any]:
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**4, growth_interval=1000)
    r = Run("auto", scaler=scaler, gradient_accumulation_steps=2)
    names = []
    for step in range(2 * TRIAL_STEPS + 4):
        x, y = batch(step, rank)
        if step in (6, 7) and rank == 1:
            x[0, 0] = float("inf")
        r.step(x, y)
        names.append(r.plugin.topology)
        if step == 9:
            with r.plugin.averaged(r.model):
                r.model.eval()
                r.model(x)
                r.model.train()
    return {"names": names, "finite": all(bool(p.isfinite().all()) for p in r.model.parameters())}


def test_accumulation_skipped_steps_and_evaluations_do_not_hinder_it() -> None:
    for r in run(2, _hindered):
        assert r["finite"]
        assert (
            set(r["names"][: 2 * TRIAL_STEPS - 1]) == {"auto"} and r["names"][2 * TRIAL_STEPS - 1] != "auto"
        )


@only_gossip("complete")
def _two(rank: int, larger_steps: bool) -> dict[str, Any]:
    """As a GAN: the second model's pass is pending while the first one's optimizer steps."""
    a = accelerator()
    plugin = DecentralizedPlugin(topology="auto").attach(a)
    torch.manual_seed(rank)
    small, large = nn.Linear(4, 4), nn.Sequential(nn.Linear(4, 64), nn.Tanh(), nn.Linear(64, 4))
    of_small, of_large = (torch.optim.SGD(m.parameters(), lr=0.01) for m in (small, large))
    small, large, of_small, of_large = a.prepare(small, large, of_small, of_large)
    seen: list[tuple[str, str]] = []
    while len(seen) < 4 * TRIAL_STEPS + 2:
        pending = small(torch.randn(3, 4))
        if larger_steps:
            large(pending.detach()).square().mean().backward()
            of_large.step()
        (pending - 1).square().mean().backward()
        of_small.step()
        for optimizer in (of_small, of_large):
            optimizer.zero_grad()
        seen.append((gossip(of_large).topology.name, gossip(of_small).topology.name))
    return {"seen": seen, "topology": plugin.topology}


@pytest.mark.exhaustive
@pytest.mark.parametrize("larger_steps", [True, False])
def test_two_optimizers_share_one_choice(larger_steps: bool) -> None:
    for r in run(2, _two, larger_steps):
        chosen, seen = r["topology"], r["seen"]
        assert chosen != "auto"
        if larger_steps:
            assert seen[TRIAL_STEPS - 2] == ("auto", "auto")
            assert set(seen[TRIAL_STEPS - 1 :]) == {(chosen, chosen)}
        else:  # nobody waits for ever for the one with the most parameters
            assert seen[4 * TRIAL_STEPS - 2] == ("auto", "auto") and set(seen[4 * TRIAL_STEPS - 1 :]) == {
                ("auto", chosen)
            }


OWN = sum(4.0 * p.numel() for p in model().parameters() if p.requires_grad)
"""Bytes that the model of a ``Run`` trains."""


def _measured(
    workers: int, hosts: tuple[int, ...], link: str = "100mbit", compute: str = "0.1", size: float = OWN
) -> ClusterProfile:
    cluster = Cluster(compute=compute, hosts=hosts, link=link, latency=1e-4, inside="10gbit")
    return ClusterProfile(workers, cluster, ModelWorkload(size))


def _with_file(rank: int, file: str, settings: dict[str, Any]) -> dict[str, Any]:
    output = Told()
    try:
        r = Run("auto", cluster=file, **settings)
    except DecentralizedError as error:
        return {"error": str(error)}
    first, weights = r.plugin.topology, [p.detach().clone() for p in r.model.parameters()]
    steps(r, 0, 3)
    handle = gossip(r.optimizer)
    return {
        "first": first,
        "last": handle.topology.name,
        "weights": weights,
        "told": output.choices,
        "error": "",
    }


def test_a_cluster_file_is_used_without_a_trial(tmp_path: Path) -> None:
    write_cluster_file(tmp_path / "cluster.json", _measured(2, (0, 0)))
    results = run(2, _with_file, str(tmp_path / "cluster.json"), {})
    for r in results:
        assert not r["error"] and r["first"] == r["last"] != "auto"
        assert all(torch.equal(p, q) for p, q in zip(r["weights"], results[0]["weights"], strict=True))
    assert [len(r["told"]) for r in results] == [1, 0]


def _with_slow_and_fast_file(rank: int, folder: str) -> list[tuple[str, bool]]:
    seen = []
    for name in ("slow", "fast"):
        r = Run("auto", cluster=f"{folder}/{name}.json", hosts="1,1")
        steps(r, 0, 3)
        seen.append((r.plugin.averaging, gossip(r.optimizer).stream is not None))
    return seen


def test_a_cluster_file_gives_the_stream_only_where_plain_gossip_would_wait(tmp_path: Path) -> None:
    slow = _measured(2, (0, 1), link="1kbit")
    write_cluster_file(tmp_path / "slow.json", slow)
    write_cluster_file(tmp_path / "fast.json", _measured(2, (0, 1)))
    expected = [(format_stream(fit_stream(derive_conditions(slow))), True), ("plain", False)]
    assert run(2, _with_slow_and_fast_file, str(tmp_path)) == [expected] * 2


def test_the_file_of_another_cluster_or_model_is_refused(tmp_path: Path) -> None:
    refusals = [
        (_measured(3, (0, 0, 0)), {}, r"3 workers on 1 host.*2 workers on 1 host"),
        (_measured(2, (0, 1)), {}, r"2 hosts \(1 \+ 1\).*2 workers on 1 host"),
        (_measured(2, (0, 0)), {"hosts": "1,1"}, r"1 host.*2 workers on 2 hosts \(1 \+ 1\)"),
        (_measured(2, (0, 0), size=4e6), {}, r"4 MB.*0\.000"),
    ]
    cases = {}
    for k, (measured, settings, expected) in enumerate(refusals):
        write_cluster_file(file := tmp_path / str(k) / "cluster.json", measured)
        cases[expected] = str(file), settings
    for expected, results in run_cases(2, _with_file, cases).items():
        for r in results:
            assert re.search(expected, r["error"]) and "cluster.json" in r["error"]


def _two_by_file(rank: int, file: str) -> str:
    a = accelerator()
    plugin = DecentralizedPlugin(topology="auto", cluster=file).attach(a)
    small, large = nn.Linear(4, 4), nn.Linear(100, 100)
    a.prepare(small, large, *(torch.optim.SGD(m.parameters(), lr=0.01) for m in (small, large)))
    return plugin.topology


def test_the_file_is_of_the_largest_of_several_models(tmp_path: Path) -> None:
    write_cluster_file(tmp_path / "cluster.json", _measured(2, (0, 0), size=4 * 100 * 101))
    assert "auto" not in run(2, _two_by_file, str(tmp_path / "cluster.json"))


def _one_lacks_it(rank: int, file: str) -> str:
    return str(_with_file(rank, file if rank else "nothing.json", {})["error"])


def test_a_file_missing_on_one_worker_fails_on_all(tmp_path: Path) -> None:
    write_cluster_file(tmp_path / "cluster.json", _measured(2, (0, 0)))
    results = run(2, _one_lacks_it, str(tmp_path / "cluster.json"))
    assert (
        "nothing.json cannot be read" in results[0] and "(worker 0: nothing.json cannot be read" in results[1]
    )


def _list_among(settings: dict[str, Any], hosts: tuple[int, ...]) -> list[tuple[str, str]]:
    """Return the candidates of four workers in one process."""
    params = [torch.nn.Parameter(torch.zeros(4, 10))]
    optimizer = torch.optim.SGD(params, lr=0.1)
    result = resolve_settings({"topology": "auto", **settings}, {})
    chooser = auto.TopologyChooser(result, SyncHandler(build_sync_config(result, 4)), True)
    decentralize(
        optimizer,
        build_no_communication_topology("auto", 4),
        model=nn.Module(),
        order=result.order,
        delay=result.delay,
        hosts=hosts,
        transport=InMemoryTransport(4),
    )
    chooser.start_timing(optimizer, None, 160)
    return [candidate.method for candidate in chooser.list_candidates(1.0, 1e8)]


@pytest.mark.parametrize(
    ("settings", "topology", "averaging"),
    [
        ({"averaging": "int8"}, r".+", "int8"),
        ({"averaging": "plain"}, r".+", "plain"),
        ({"averaging": "gradient_tracking", "order": "atc"}, r".+", "gradient_tracking"),
        ({"delay": 3}, r"every\(4, \w+\)", ".+"),
        ({"algorithm": "ldsgd", "period": 5}, r"every\(5, \w+\)", "plain"),
        ({"algorithm": "choco"}, r".+", "choco"),
        ({"algorithm": "d2"}, r"lazy\(.+\)", "d2"),
        ({"algorithm": "consensus_control"}, r"above\(0.5, \w+\)", "plain"),
        ({"algorithm": "osgp"}, r".+", "push_sum"),
        ({"hosts": "2,2"}, r".+", ".+"),
    ],
)
def test_given_settings_are_kept(settings: dict[str, Any], topology: str, averaging: str) -> None:
    hosts = (0, 0, 1, 1) if "hosts" in settings else (0, 1, 2, 3)
    candidates = _list_among(settings, hosts)
    assert 1 <= len(candidates) <= 8
    assert all(re.fullmatch(topology, own[0]) and re.fullmatch(averaging, own[1]) for own in candidates), (
        candidates
    )


def test_unsupported_settings_are_refused_before_the_first_step() -> None:
    for settings in ({"averaging": "scalecom", "delay": 2}, {"averaging": "gradient_tracking"}):
        with pytest.raises(SettingsError, match="topology='auto' was given with"):
            _list_among(settings, (0, 1, 2, 3))


_SCRIPT = """
import logging, os, sys, torch
from accelerate import Accelerator
from hf_decentral import DecentralizedPlugin
logging.basicConfig(level=logging.INFO, format="%(message)s")
accelerator = Accelerator(cpu=True)
plugin = DecentralizedPlugin().attach(accelerator)
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
model, optimizer = accelerator.prepare(model, optimizer)
for step in range(400):
    accelerator.backward(model(torch.randn(4, 8)).square().mean())
    optimizer.step()
    optimizer.zero_grad()
chosen = f"{plugin.topology} {plugin.averaging}"
with open(f"chosen_{accelerator.process_index}", "w") as file:  # two workers' prints may mix
    file.write(chosen)
accelerator.end_training()
"""


@pytest.mark.exhaustive
@pytest.mark.parametrize("place", ["environment", "launch file"])
def test_a_launched_script(tmp_path: Path, place: str) -> None:
    (tmp_path / "train.py").write_text(_SCRIPT)
    config = {"compute_environment": "LOCAL_MACHINE", "distributed_type": "MULTI_GPU", "num_processes": 2,
              "num_machines": 1, "machine_rank": 0, "mixed_precision": "no", "rdzv_backend": "static",
              "same_network": True, "gpu_ids": "all", "use_cpu": False, "main_process_port": 0}  # fmt: skip
    env = environment(GLOO_SOCKET_IFNAME="lo")
    if place == "environment":
        env["DECENTRAL_TOPOLOGY"] = "auto"
    else:
        config["mpirun_config"] = {"decentral_topology": "auto"}
    (tmp_path / "c.yaml").write_text(json.dumps(config))
    launch = [PYTHON, "-m", "accelerate.commands.launch", "--config_file", "c.yaml"]
    ran = subprocess.run(
        [*launch, "train.py"],
        cwd=tmp_path, env=env, capture_output=True, text=True, timeout=120,
    )  # fmt: skip
    assert ran.returncode == 0, ran.stderr
    chose = [(tmp_path / f"chosen_{worker}").read_text() for worker in range(2)]
    assert chose[0] == chose[1] and "auto" not in chose[0], ran.stdout
    assert "topology auto: " in ran.stderr


def _ordered(rank: int, order: str) -> dict[str, Any]:
    always("ring", "bf16")
    r = Run("auto", order=order)
    steps(r, 0, TRIAL_STEPS)
    r.model.eval()  # with "cta" a pass combines
    r.model(batch(0, rank)[0])
    r.model.train()
    steps(r, TRIAL_STEPS, TRIAL_STEPS + 4)
    plan = gossip(r.optimizer).plan
    return {"plan": (plan.topology.name, plan.averaging, plan.order.value), "sent": r.plugin.sent_bytes}


def test_the_order_stays() -> None:
    for order, results in run_cases(2, _ordered, {order: (order,) for order in ("atc", "cta")}).items():
        for r in results:
            assert r["plan"] == ("ring", "bf16", order) and r["sent"] > 0


def _unprepared_optimizers(rank: int) -> list[str]:
    always("ring")
    own = accelerator()
    DecentralizedPlugin("auto").attach(own)
    net = own.prepare(nn.Sequential(nn.Linear(WIDTH, 4), nn.Linear(4, 1)))
    optimizers = [torch.optim.SGD(layer.parameters(), 0.01) for layer in net.module]
    for step in range(TRIAL_STEPS):
        own.backward(net(batch(step, rank)[0]).square().mean())
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
    return [gossip(optimizer).topology.name for optimizer in optimizers]


def test_trials_can_begin_while_torch_runs_its_global_hooks() -> None:
    assert run(2, _unprepared_optimizers) == [["ring", "ring"]] * 2
