"""Streamed gossip in a loop: its settings, the choice and retuning by ``auto``, and overflows."""

from unittest.mock import patch

import pytest
import torch
from torch import nn

from hf_decentral.errors import SettingsError
from hf_decentral.features.auto import first_steps
from hf_decentral.features.auto.first_steps import TRIAL_STEPS
from hf_decentral.features.elastic.plugin import make_elastic_handler
from hf_decentral.job.config.sources import default_to_all_reduce, default_to_auto_topology, resolve_settings
from hf_decentral.job.planner.stream import format_stream
from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.plugin.sync_config import build_sync_config
from hf_decentral.script_patches.loop import UnmodifiedScriptPlugin
from tests.features.auto.links import measured_link
from tests.features.report.loops import listen
from tests.plugin.loops import Run, accelerator, same
from tests.processes import run_cases
from tests.streamed import FAST, forbid_exact_means, launched

SLOW = 1e3  # bits per second, for models of a few hundred weights
ELASTIC = {"lighthouse": "127.0.0.1:29510", "slot": 0, "slots": 2}


@pytest.mark.parametrize("given", [{}, {"topology": "auto"}, {"topology": "complete"}])
@pytest.mark.parametrize("averaging", ["stream", "stream(3, 2)"])
def test_the_stream_implies_its_topology(given, averaging):
    settings = default_to_all_reduce(resolve_settings({"averaging": averaging, **given}, {}))
    assert (settings.topology, settings.averaging) == ("complete", averaging)


def test_other_methods_and_named_topologies_stay():
    assert resolve_settings({"averaging": "stream", "topology": "ring"}, {}).topology == "ring"
    assert not resolve_settings({"averaging": "streaming_diloco"}, {}).is_explicitly_set("topology")


def test_an_elastic_run_refuses_the_stream_and_is_not_given_auto():
    settings = resolve_settings({"averaging": "stream", **ELASTIC}, {})
    with pytest.raises(SettingsError, match="survives with averaging 'plain'"):
        make_elastic_handler(settings, build_sync_config(settings, 1))
    with launched(SLOW):
        assert default_to_auto_topology(resolve_settings(ELASTIC, {})).topology == "aer"


def _prepare(plugin, models=1):
    plugin.attach(loop := accelerator())
    torch.manual_seed(0)
    layers = [nn.Linear(40 - 8 * k, 40) for k in range(models)]
    optimizers = [torch.optim.SGD(layer.parameters(), lr=0.1) for layer in layers]
    prepared = loop.prepare(*layers, *optimizers)
    torch.manual_seed(loop.process_index)
    return list(zip(prepared[:models], prepared[models:], strict=True))


def _step(plugin, pairs):
    for model, optimizer in pairs:
        plugin.accelerator.backward((model(torch.randn(4, model.in_features)) - 1).square().mean())
        optimizer.step()
        optimizer.zero_grad()


def _are_equal(plugin, pairs):
    return all(torch.equal(*plugin.gather(model.weight.detach())) for model, _ in pairs)


@forbid_exact_means()
def _resume_a_loop(rank, folder):
    log = listen()
    with launched(SLOW):
        whole = Run("auto", hosts="1,1")
        whole.train(2)
        whole.accelerator.save_state(folder)
        averaging = whole.plugin.averaging
        batches = [(torch.randn(4, 6), torch.randn(4, 1)) for _ in range(5)]
        for batch in batches:
            whole.step(*batch)
        again = Run("auto", hosts="1,1")
        again.accelerator.load_state(folder)
        for batch in batches:
            again.step(*batch)
    assert averaging.startswith("stream(") and again.plugin.averaging == averaging
    # A loop cannot save after a failure, although it streams. The new run and the resumed one say so.
    assert rank or sum("writes no checkpoint" in record.getMessage() for record in log.buffer) == 2
    assert same(whole.state(), again.state())
    with launched(0.0, [2]):
        one_machine = Run(None)
        one_machine.accelerator.load_state(folder)
        assert one_machine.train(2) and one_machine.plugin.handles[0].step == 4


@forbid_exact_means()
def _train_two_models_of_an_unmodified_loop(rank):
    with launched(SLOW):
        pairs = _prepare(plugin := UnmodifiedScriptPlugin("auto", hosts="1,1"), models=2)
        for _ in range(TRIAL_STEPS + 3):
            _step(plugin, pairs)
    assert all(handle.stream for handle in plugin.handles) and not _are_equal(plugin, pairs)
    for _ in range(2):
        pairs[0][0].state_dict()  # a read of one model gives both their mean
        assert _are_equal(plugin, pairs)
        _step(plugin, pairs)


def _evaluate_slowly_after_each_step(rank):
    """On a modelled clock, a step takes 1 s and the weights 30 s, which evaluations would seem to hide."""
    elapsed = []
    for link, topology in ((8 * 4 * 41 * 40 / 30, "complete"), (FAST, "aer")):
        with (
            launched(link),
            patch.object(first_steps, "read_clock_after_device_sync", lambda _: sum(elapsed)),
        ):
            plugin = DecentralizedPlugin(hosts="1,1")
            plugin.settings = default_to_auto_topology(plugin.settings)
            pairs = _prepare(plugin)
            for _ in range(TRIAL_STEPS):
                elapsed.append(1)
                _step(plugin, pairs)
                with plugin.averaged(pairs[0][0]):
                    elapsed.append(40)
        assert plugin.topology == topology


def _review(rank, factor, steps=70):
    """The link carries the weights in 1,000 steps, until its time for them changes by a factor."""
    with measured_link(1000) as link, forbid_exact_means():
        pairs = _prepare(plugin := DecentralizedPlugin("auto", hosts="1,1"))
        for step in range(steps):
            _step(plugin, pairs)
            if step == TRIAL_STEPS + 4:
                before = plugin.handles[0].exchange.schedule
                link.sending_steps *= factor
        after = plugin.handles[0].exchange.schedule
        assert after.period / before.period == pytest.approx(factor, rel=0.1), (before, after)
        assert plugin.gather(plugin.averaging) == [format_stream(after)] * 2
        plugin.average_parameters()
    assert _are_equal(plugin, pairs)
    _check_report(plugin, steps)


def _end_at_the_first_choice(rank, steps):
    with launched(SLOW):
        pairs = _prepare(plugin := DecentralizedPlugin("auto", hosts="1,1"))
        for _ in range(steps):
            _step(plugin, pairs)
    assert plugin.averaging.startswith("stream(")
    _check_report(plugin, steps)


def _check_report(plugin, steps):
    log = listen()
    metrics = plugin.report.finish()
    if plugin.accelerator.is_main_process:
        assert metrics.keys() >= {"sync_step_seconds", "sync_bytes_per_step", "sync_speedup"}
        assert f" {steps} steps, " in log.buffer[-1].getMessage()


@forbid_exact_means()
def _overflow_on_one_worker(rank):
    loop = Run(None, averaging="stream(3, 2)", hosts="1,1", scaler=torch.amp.GradScaler("cpu"))
    loop.train(2)
    overflows = iter([rank == 1])
    next(loop.model.parameters()).register_hook(lambda g: g * torch.inf if next(overflows, False) else g)
    loop.train(6)
    loop.plugin.average_parameters()
    scales = loop.plugin.gather(loop.accelerator.scaler.get_scale())
    assert loop.plugin.handles[0].step == 8 and scales[1] < scales[0], scales
    assert same(*loop.plugin.gather(loop.state())) and all(x.isfinite().all() for x in loop.state().values())


def _call(rank, function, *args):
    function(rank, *args)


@pytest.mark.exhaustive
@pytest.mark.processes
def test_loops_on_two_machines(tmp_path):
    cases = {
        "resume": (_resume_a_loop, str(tmp_path)),
        "two optimizers": (_train_two_models_of_an_unmodified_loop,),
        "evaluations": (_evaluate_slowly_after_each_step,),
        "a slower link": (_review, 4),
        "the first choice at the last step": (_end_at_the_first_choice, TRIAL_STEPS),
        "the first choice one step earlier": (_end_at_the_first_choice, TRIAL_STEPS + 1),
        "a faster link": (_review, 1 / 4),
        "the same link": (_review, 1),
        "an overflow": (_overflow_on_one_worker,),
    }
    assert run_cases(2, _call, cases).keys() == cases.keys()
