"""The start line and the closing report."""

from __future__ import annotations

import atexit
import ctypes
import logging
import os
import socket
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from accelerate.utils import ProjectConfiguration
from torch import nn
from tqdm import tqdm
from transformers import TrainerCallback

from hf_decentral import AccumAdamW
from hf_decentral.errors import MismatchError
from hf_decentral.features.elastic.plugin import ElasticRunReport
from hf_decentral.features.evaluation.limits import Freedom, Limit
from hf_decentral.features.report import run_record
from hf_decentral.features.report.final_report import format_report
from hf_decentral.features.report.gain import Gain
from hf_decentral.features.report.job_clock import JobTimes
from hf_decentral.features.report.start_line import describe_loop_optimizer, describe_run
from hf_decentral.features.report.summary import RunSummary, add_row_shares, compute_run_metrics
from hf_decentral.job.checkpoint.disks import warn_if_disks_not_shared
from hf_decentral.job.config.sources import resolve_settings
from hf_decentral.script_patches import plain_loop
from hf_decentral.sync.allreduce import reduction
from hf_decentral.sync.codecs.gradients.formats import build_format
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.handlers.config import SyncConfig
from hf_decentral.sync.handlers.tally import HostFaultCounts, TrainingTotals
from hf_decentral.sync.transport.collectives import WorkerPosition
from hf_decentral.sync.transport.link_test import LinkBandwidth
from hf_decentral.utils.launched import LaunchInfo
from hf_decentral.utils.log import print_notice_once, print_status
from tests.features.report.loops import Loop, listen
from tests.processes import run
from tests.trainer import runs

INT4 = {"topology": "allreduce", "averaging": "int4"}
GRADIENT_BYTES = 4 * 256 * 256


@pytest.mark.parametrize(
    ("settings", "sizes", "sentence"),
    [
        (
            INT4,
            (3, 3, 2),
            "3 workers on 2 machines use gradient compression, in int4 between machines.",
        ),
        (
            INT4,
            (2, 4, 1),
            "2 workers of 2 processes on 1 machine average gradients by plain All-Reduce; nothing is "
            "quantized, since int4 applies between machines.",
        ),
        (
            {"topology": "then(ring, 5, allreduce)", "averaging": "int2", "accum": 4, "hosts": "1,1"},
            (2, 2, 2),
            "2 workers on 2 machines gossip on ring with int4 averaging for 5 steps, then use gradient "
            "compression, in int2 between machines.\n  Settings: hosts=1,1.",
        ),
        (
            {"topology": "auto"},
            (2, 2, 2),
            "2 workers on 2 machines choose how to gossip from their link and step time.",
        ),
        (
            {"topology": "allreduce"},
            (4, 4, 2, "FSDP"),
            "4 workers on 2 machines are synchronized by FSDP alone, with no quantization or gossip.",
        ),
    ],
)
def test_the_start_line(settings, sizes, sentence):
    assert describe_run(resolve_settings(settings, {}), *sizes) == f"hf-decentral: {sentence}"


def test_a_loops_accumadam_is_named_with_its_window_and_horizon():
    optimizer = AccumAdamW(nn.Linear(1, 1).parameters(), accum=3, horizon="steps")
    name = "AccumAdamW with the window"
    assert describe_loop_optimizer(optimizer) == f"{name} accum=3 and horizon=steps"
    for group in optimizer.param_groups:
        group["step_scale"] = 0.5
    assert describe_loop_optimizer(optimizer) == f"{name} accum=3, step_scale=0.5 and horizon=steps"


def test_the_start_line_with_a_lighthouse():
    settings = resolve_settings({**INT4, "lighthouse": "192.0.2.1:1", "slot": 1, "slots": 3}, {})
    assert ElasticRunReport(SyncHandler(SyncConfig(1)), settings)._describe_run(1, 1, 1, "") == (
        "hf-decentral: up to 3 machines with 1 worker each use gradient compression, in int4 between "
        "machines.\n  This is slot 1 of the lighthouse at 192.0.2.1:1."
    )


def summarize(waited, link, sent=1.25e6, averaged=0.0, **more):
    """Steps of 1 s on two hosts, where DDP would send 8 Mbit."""
    totals = TrainingTotals(11, 10.0, waited, sent, 1e7, averaged_bytes=averaged)
    return RunSummary("machine", [[totals]] * 2, {0: 0.3, 1: 0.6}, {0: "a", 1: "b"}, link, **more)


@pytest.mark.parametrize(
    ("before_backward", "sent", "warns"),
    [(0.2, 5e6, False), (0.6, 5e6, True), (0.6, 1e5, False)],
    ids=["overlapped", "synchronized", "slow loader"],
)
def test_a_script_that_waits_for_the_whole_gpu_is_told_so(before_backward, sent, warns):
    """The link takes 0.4 s for 500 kB, and a backward pass as long."""
    text = lines(
        0.0, LinkBandwidth(1e7, False), sent, first_passes=[(before_backward, 0.4)] * 3, devices="H200"
    )
    assert ("torch.cuda.synchronize()" in text) == warns and "  device    H200" in text


def lines(*args, **more):
    measured = summarize(*args, **more)
    return format_report(measured, compute_run_metrics(measured))


def test_the_report_has_the_bytes_the_waits_the_link_and_the_faults():
    text = lines(4.0, LinkBandwidth(1e9, True), faults=HostFaultCounts(2, 1, 0, 12.0))
    for part in (
        "125 kB per machine",
        "8.0 times as much",
        "40% of",
        "at least 1 Gbit/s",
        "b computes 2.0 times",
    ):
        assert part in text
    assert "survived 2 lost machines, 1 join; paused for 12 s" in text


def test_an_ordinary_report_has_few_rows(monkeypatch):
    monkeypatch.setenv(*LaunchInfo(names=["a", "b"], round_trip=0.05).to_environment().popitem())
    times = JobTimes(computing=9.13, waiting=1.87)
    run = summarize(1.7, LinkBandwidth(2e6, False), times=times, is_trainer=True, chosen_format="int4")
    run = replace(run, gain=Gain(10.0, 39.9), compute_seconds={0: 0.8, 1: 0.8})
    run = add_row_shares(run, [{0: 4, 1: 4}], [0, 1])
    assert format_report(run, compute_run_metrics(run)).splitlines() == [
        "hf-decentral: train() took 11 s.",
        "  time      11 steps, 1 s each; computing 83%, waiting 17%",
        "  gain      the steps were at least 3.9 times as fast as plain DDP, by its bytes; "
        "`hf-decentral compare` times it and one machine",
        "  sent      125 kB per machine and step in int4; DDP sends 8.0 times as much",
    ]


def test_a_large_part_beside_computing_gets_its_cause_and_advice(monkeypatch):
    def advice(part="waiting", lost=5.0, seconds=(0.5, 0.5), rate=1e9, **more):
        times = JobTimes(computing=10.0 - lost)
        times[part] += lost
        totals = [[TrainingTotals(11, 10.0, 5.0, 1.25e6, 1e7, own)] for own in seconds]
        link, names = LinkBandwidth(rate, False), {0: "a", 1: "b"}
        run = RunSummary("machine", totals, dict(enumerate(seconds)), names, link, times=times, **more)
        return format_report(run, compute_run_metrics(run)).partition("advice")[2]

    assert not advice(lost=1.9) and "round trips" in advice(lost=2.1)
    assert not advice("computing")
    assert "b computes for longer, so try balance=speed" in advice(seconds=(0.5, 1.0))
    assert "balance" not in advice(seconds=(1.0, 0.5))
    assert "evaluation took 50%" in advice("evaluation") and "save less" in advice("checkpoints")
    assert "gather metrics" in advice("collectives", rate=2e6)
    assert "b computes" in advice("collectives", seconds=(0.5, 1.0))
    assert "fill the link, so try more gradient accumulation or fewer" in advice(rate=2e6)
    assert "pause" in advice(faults=HostFaultCounts(1, 1, 0, 4.0))
    monkeypatch.setenv(*LaunchInfo(loss=0.001).to_environment().popitem())
    assert "packet loss of 0.1%" in advice(rate=2e6) and "packet loss" not in advice(seconds=(0.5, 1.0))


def test_workers_of_one_machine_are_not_compared_with_it(monkeypatch):
    run = RunSummary("worker", [[TrainingTotals(11, 10.0)]], {}, {})
    text = format_report(run, compute_run_metrics(run))
    assert "link" not in text and "gain" not in text and "as fast as" not in text
    monkeypatch.setenv(*LaunchInfo(names=["rented"]).to_environment().popitem())
    text = format_report(run, compute_run_metrics(run))
    assert "link" not in text and "machine" not in text


def test_shares_say_whose_they_are():
    assert "75% : 25% of the samples, for b : machine 2" in lines(1.0, None, shares={1: 0.75, 2: 0.25})


def test_the_bytes_of_evaluations_and_checkpoints_are_named():
    assert "of which  50 kB to average all replicas" in lines(1.0, None, averaged=5e5)
    assert "of which" not in lines(1.0, None, averaged=1e4)


def test_what_is_not_known_is_left_out():
    untimed = lines(None, LinkBandwidth(1e9, False)).splitlines()[1:]
    assert [row.split()[0] for row in untimed] == ["gain", "sent", "link"] and "compare" in untimed[0]
    incomplete = lines(1.0, None, is_complete=False).splitlines()[1:]
    assert [row.split()[0] for row in incomplete] == ["waiting", "gain"] and "not measured" in incomplete[1]


@pytest.mark.parametrize("attached", [False, True])
def test_a_notice_of_all_machines_appears_once_in_the_terminal(monkeypatch, caplog, attached):
    print_notice_once.cache_clear()
    caplog.set_level("INFO", "hf_decentral")
    monkeypatch.setenv(*LaunchInfo(attached=attached).to_environment().popitem())
    Limit(Freedom.AHEAD, "a layer may keep state").announce()
    assert ("batches stay on their worker" in caplog.text) != attached


def test_the_final_model_is_announced_where_it_goes(caplog):
    print_notice_once.cache_clear()
    caplog.set_level("INFO", "hf_decentral")
    warn_if_disks_not_shared("each", 2, on_each_host=True)
    assert "The final model is saved on every machine." in caplog.text


def test_compiling_the_quantizer_is_announced_once(caplog, monkeypatch):
    monkeypatch.setattr(
        reduction, "_compile_quantizer", lambda *_: True
    )  # tests/sync/codecs runs the compiler
    print_notice_once.cache_clear()
    caplog.set_level("INFO", "hf_decentral")
    for _ in range(2):
        reduction.QuantizedReducer(
            {"weight": [512, 512]}, build_format("int4"), WorkerPosition(0, 2), torch.device("cpu")
        ).compile_quantizers()
    assert caplog.text.count("Compiling the quantizer") == 1


class Logs(TrainerCallback):
    def on_log(self, args, state, control, logs, **kwargs):
        self.last = dict(logs)


def _three_workers_on_two_hosts(rank, folder):
    os.environ.update(GROUP_RANK=str(rank // 2), LOCAL_RANK=str(rank % 2))
    socket.gethostname = lambda: f"machine {rank // 2}"
    log, seen = listen(), {}
    for name, settings in {"plain": {}, "int4": INT4, "gossip": {"topology": "one_peer_exponential"}}.items():
        loop = Loop(**settings)
        loop.train(pause=0.15 * (rank == 2))
        seen[name] = loop.figures()
    callback = Logs()
    trainer = runs.trainer(folder, callbacks=[callback], **INT4)
    for name in ("trainer", "again"):
        seen[name] = trainer.train().metrics
        assert callback.last.keys() >= {key for key in seen[name] if key.startswith("sync_")}

    run_record._PATIENCE_SECONDS = 0.3
    loop = Loop(**INT4)
    loop.train()
    dist.barrier()
    dist.destroy_process_group()
    if rank == 2:
        sys.last_value = RuntimeError()  # it ends with an error, and reports nothing
    atexit._run_exitfuncs()
    seen["alone"] = loop.tracker.logged
    return seen, [record.getMessage() for record in log.buffer]


@pytest.mark.processes
def test_every_run_reports_once_what_crossed_between_hosts(tmp_path):
    (seen, said), *others = run(3, _three_workers_on_two_hosts, str(tmp_path))
    assert not [line for _, lines in others for line in lines if "hf-decentral" in line]
    assert sum("3 workers on 2 machines" in line for line in said) == 5
    assert sum("\n  time " in line for line in said) == 6
    assert said.count("hf-decentral: Optimizer: Adam.") == 4  # each loop
    ddp = 4 / 3 * GRADIENT_BYTES  # one edge of the ring leaves each host
    # In gossip on three workers, one worker of each host sends to the other host.
    for name, sent in {"plain": ddp, "int4": ddp / 8, "gossip": GRADIENT_BYTES}.items():
        assert seen[name]["sync_ddp_bytes_per_step"] == pytest.approx(ddp)
        assert seen[name]["sync_bytes_per_step"] == pytest.approx(sent, rel=0.2 * (name == "int4"))
        assert seen[name]["sync_slowest"] == 1 and seen[name]["sync_wait_share"] > 0
    assert "sync_speedup" not in seen["plain"]
    assert seen["trainer"]["sync_bytes_per_step"] == seen["again"]["sync_bytes_per_step"] > 0
    assert "no figures came from machine 1" in said[-1] and "sync_bytes_per_step" not in seen["alone"][0]


class Saves(TrainerCallback):
    def on_save(self, args, state, control, model, **kwargs):
        self.weights = runs.weights(model)


def _averages_of_checkpoints(rank, folder):
    figures, callback = [], Saves()
    for callbacks in ([], [callback][rank:]):  # only worker 0 has it
        saves = {"save_strategy": "steps", "save_steps": 2, "max_steps": 3, "logging_strategy": "no"}
        figures.append(runs.trainer(folder, topology="ring", callbacks=callbacks, **saves).train().metrics)
    if rank == 0:
        saved = runs.GPT2LMHeadModel.from_pretrained(f"{folder}/checkpoint-3")
        assert torch.equal(callback.weights, runs.weights(saved))
        return [own["sync_averaged_bytes_per_step"] / own["sync_ddp_bytes_per_step"] for own in figures]


def _folders_named_after_the_time(rank, folder):
    trainer = runs.trainer(f"{folder}/{rank}", topology="allreduce", save_strategy="steps", max_steps=1)
    trainer.train()
    dist.barrier()
    assert [path.relative_to(folder).parts[0] for path in Path(folder).rglob("model.safetensors")] == ["0"]
    assert Path(folder, "0", "checkpoint-1", "rng_state_1.pth").is_file()


def _two_workers_save(rank, folder):
    _folders_named_after_the_time(rank, f"{folder}/plain")
    return _averages_of_checkpoints(rank, f"{folder}/gossip")


@pytest.mark.processes
def test_a_checkpoint_is_written_once_and_averaged_once_even_if_a_callback_sees_it(tmp_path):
    assert run(2, _two_workers_save, str(tmp_path))[0] == [0.5, 0.5]  # one checkpoint in two counted steps


def _train_with_warnings_of_torch(rank, folder, is_ours):
    # The warm server hides the C++ log, whose level torch reads only when it is imported.
    (library,) = Path(torch.__file__).parent.glob("lib/libc10.*")
    ctypes.c_int.in_dll(ctypes.CDLL(str(library)), "FLAGS_caffe2_log_level").value = 1
    (runs.trainer(folder, topology="allreduce") if is_ours else runs.stock(folder)).train()


@pytest.mark.processes
def test_torch_does_not_warn_of_a_search_for_unused_parameters_that_does_not_run(tmp_path, capfd):
    run(1, _train_with_warnings_of_torch, str(tmp_path), False)  # torch warns once per process
    assert "find_unused_parameters=True" in capfd.readouterr().err
    run(1, _train_with_warnings_of_torch, str(tmp_path), True)
    assert "find_unused_parameters" not in capfd.readouterr().err


def _loops_without_a_shared_disk(rank, root):
    """Hosts 1 and 2 share the second disk."""
    os.environ.update(GROUP_RANK=str(rank), LOCAL_RANK="0")
    Path(root, str(min(rank, 1))).mkdir(exist_ok=True)
    os.chdir(Path(root, str(min(rank, 1))))
    log = listen()
    for name, settings in {"plain": {}, "int4": INT4, "ring": {"topology": "ring"}}.items():
        loop, again = (
            Loop(ProjectConfiguration(name, automatic_checkpoint_naming=True, total_limit=2), **settings)
            for _ in range(2)
        )
        for _ in range(3):
            loop.train(1)
            loop.accelerator.save_state()
        expected = loop.train(2)
        assert sorted(os.listdir(f"{name}/checkpoints")) == ["checkpoint_1", "checkpoint_2"]
        again.accelerator.load_state()
        assert torch.equal(again.train(2), expected)
    with pytest.raises(MismatchError, match="checkpoint to load"):
        Loop().accelerator.load_state(f"plain/checkpoints/checkpoint_{1 + min(rank, 1)}")
    plain_loop.GRACE_SECONDS = 0.1
    loop = Loop()
    if rank == 0:
        loop.accelerator.save_state("alone")
        assert "Not all workers joined save_state()" in log.buffer[-1].getMessage()
    return sum("do not share" in record.getMessage() for record in log.buffer)


@pytest.mark.exhaustive
@pytest.mark.processes
def test_loops_resume_exactly_without_a_shared_disk(tmp_path):
    assert run(3, _loops_without_a_shared_disk, str(tmp_path)) == [3, 0, 0]


@pytest.mark.parametrize(("rows", "is_reversed"), [([6, 2], False), ([2, 6], True), ([6, 3, 3, 3], False)])
def test_shares_that_favour_the_slowest_host_are_pointed_out(rows, is_reversed):
    totals = TrainingTotals(11, 10.0, 4.0, 1e6, 1e7)
    measured = RunSummary("machine", [[totals]] * 2, {0: rows[0], 1: 3 * rows[1]}, {0: "fast", 1: "slow"})
    measured = add_row_shares(measured, [dict(enumerate(rows))], [0, 1, 1, 1][: len(rows)])
    assert ("balance=speed" in format_report(measured, compute_run_metrics(measured))) == is_reversed


@pytest.mark.parametrize("level", ["WARNING", "INFO"])
def test_a_status_line_does_not_continue_a_progress_bar(capsys, caplog, monkeypatch, level):
    caplog.set_level(level, "hf_decentral.utils.log")
    monkeypatch.setattr("hf_decentral.utils.log.logger.handlers", [logging.StreamHandler(sys.stderr)])
    with tqdm(total=3, file=sys.stderr):
        print_status("a status")
    assert "a status" in capsys.readouterr().err.splitlines()
