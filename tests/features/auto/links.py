"""Give ``auto`` a link and a clock, so that its choice does not depend on this machine."""

from contextlib import contextmanager
from unittest.mock import patch

from transformers import TrainerCallback

from hf_decentral.features.auto import formats, rule, topology, watch
from hf_decentral.features.auto.first_steps import StepTimingTrial
from hf_decentral.features.auto.lookout import Lookout
from hf_decentral.features.auto.methods import MethodSwitch
from hf_decentral.features.sharded import auto_choice as sharding_choice
from hf_decentral.plugin import lifecycle
from hf_decentral.sync.gossip.averaging import is_stream
from hf_decentral.sync.transport.link_test import LinkBandwidth

STEP_SECONDS = 100.0
# For a launched script on the real clock, whose near ties could otherwise last for a hundred steps.
SHORT_TRIAL = """
import hf_decentral.features.auto.rule as rule
rule.BLOCK_STEPS = rule.GOSSIP_BLOCK_STEPS = rule._MAX_ROUNDS = 1
"""


@contextmanager
def short_windows():
    """Let a run notice a changed link within a few steps."""
    with (
        patch.multiple(rule, WINDOW_STEPS=1, _ANSWER_STEPS=1, _CALM_STEPS=0, _SHORTEST_HORIZON=1000),
        patch.object(watch, "_WINDOWS_PER_PROBE", 1),
    ):
        yield


class Link:
    """A link that carries a model's gradients in so many steps. A test may change that during a run."""

    def __init__(self, sending_steps):
        self.sending_steps = sending_steps
        self.model_bytes = 0

    @property
    def bandwidth(self):
        return 8 * self.model_bytes / (self.sending_steps * STEP_SECONDS)

    def measure(self, all_reduce, group_size, model_bytes, device):
        self.model_bytes = self.model_bytes or model_bytes
        return LinkBandwidth(self.bandwidth, False)

    def measure_at_start(self, all_reduce, group_size, model_bytes, device):
        self.model_bytes = model_bytes
        return LinkBandwidth(self.bandwidth, False)


class ChangesLink(TrainerCallback):
    """Changes a link after some steps, and lists the method of each step after a choice."""

    tolerates_gossip = True

    def __init__(self, link, changes):
        self.link = link
        self.changes = changes
        self.methods = []

    def on_step_end(self, args, state, control, **kwargs):
        self.link.sending_steps = self.changes.get(state.global_step, self.link.sending_steps)
        choice = self.plugin.handler.state.choice
        if choice and choice.is_final:
            method = choice.topology, choice.averaging
            self.methods.append("stream" if is_stream(choice.averaging) else method)


@contextmanager
def long_steps(link=None):
    """Let each step compute for :data:`STEP_SECONDS`. All-Reduce then sends, and gossip sends meanwhile.

    Since this clock is exact, the rule times one step of each method.
    """

    def read_step(chooser, is_exact):
        method = chooser._current
        bandwidth = link.bandwidth if link and link.model_bytes else chooser._link.bits_per_second
        waited = 8 * method.sent_bytes / bandwidth
        if method.topology != "allreduce":
            waited = max(0.0, waited - STEP_SECONDS)
        return rule.Step(STEP_SECONDS + waited, waited)

    post = Lookout.post

    def post_and_probe(lookout, values, probe_bytes, gather):
        collect = post(lookout, values, min(probe_bytes, 1000), gather)
        return lambda: (collect()[0], link.bandwidth if link and probe_bytes else 0.0)

    with (
        patch.object(rule.Chooser, "_read_step", read_step),
        patch.multiple(rule, BLOCK_STEPS=1, GOSSIP_BLOCK_STEPS=1, DRIFT=0.0),
        patch.object(Lookout, "post", post_and_probe),
        patch.object(formats.FormatChooser, "_time_first_passes", lambda _: STEP_SECONDS),
        patch.object(StepTimingTrial, "estimate_compute", lambda _: STEP_SECONDS),
    ):
        yield


def only_gossip(topology_name, averaging="plain"):
    """Return a patch under which ``topology="auto"`` has one candidate."""

    def list_candidates(chooser, compute, bandwidth):
        return [chooser.read_job().describe(topology_name, averaging)]

    return patch.object(topology.TopologyChooser, "list_candidates", list_candidates)


@contextmanager
def streaming_loops():
    """Let ``auto`` choose the stream in a custom loop, as 0.9.0 did, whose checkpoints must still resume."""
    with patch.object(MethodSwitch, "_find_doubt", lambda *_: ""):
        yield


@contextmanager
def measured_link(sending_steps):
    """Make the runs in this context find a link that carries their gradients in so many steps."""
    link = Link(sending_steps)
    with (
        patch.object(lifecycle, "measure_link_bandwidth", link.measure_at_start),
        patch.object(sharding_choice, "measure_link_bandwidth", link.measure_at_start),
        patch.object(formats, "time_link", link.measure),
        patch.object(topology, "time_link", link.measure),
        long_steps(link),
    ):
        yield link
