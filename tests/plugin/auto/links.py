"""Give ``auto`` a link and a step time, so that its choice does not depend on this machine."""

from contextlib import contextmanager
from unittest.mock import patch

from hf_decentral.plugin import lifecycle, sharding_choice
from hf_decentral.plugin.method_switch import MethodSwitch
from hf_decentral.sync.allreduce.choice import FormatChooser
from hf_decentral.sync.chooser.step_timer import StepTimer, TimedStep
from hf_decentral.sync.transport.link_test import LinkBandwidth

STEP_SECONDS = 100.0  # beside which the real work of a format is nothing


def long_steps():
    """Return a context in which the runs find that a step takes :data:`STEP_SECONDS`."""
    return patch.object(StepTimer, "estimate_average_step", lambda *_: TimedStep(STEP_SECONDS, {}))


@contextmanager
def streaming_loops():
    """Let ``auto`` choose the stream in a custom loop, as 0.9.0 did, whose checkpoints must still resume."""
    weigh = FormatChooser._weigh_stream

    def weigh_without_condition(*args):
        return weigh(*args)._replace(needs_known_loop=False)

    with (
        patch.object(MethodSwitch, "_find_doubt", lambda *_: ""),
        patch.object(FormatChooser, "_weigh_stream", weigh_without_condition),
    ):
        yield


@contextmanager
def measured_link(sending_steps):
    """Make the runs in this context find a link that carries their gradients in so many steps."""

    def measure(all_reduce, group_size, model_bytes, device):
        return LinkBandwidth(8 * model_bytes / (sending_steps * STEP_SECONDS), False)

    with (
        patch.object(lifecycle, "measure_link_bandwidth", measure),
        patch.object(sharding_choice, "measure_link_bandwidth", measure),
        long_steps(),
    ):
        yield
