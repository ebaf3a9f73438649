"""SyncHandler stays small, and the members that have moved to its parts work as released."""

from operator import attrgetter

import pytest
import torch

from hf_decentral._former.handler import MOVED_METHODS, MOVED_PROPERTIES
from hf_decentral.sync.handlers.all_reduce import AllReduceHandler
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.handlers.config import SyncConfig


def test_the_handler_has_at_most_33_public_methods_and_properties():
    functions = {name: getattr(member, "fget", member) for name, member in vars(SyncHandler).items()}
    defined = [
        name for name, f in functions.items() if getattr(f, "__module__", "") == SyncHandler.__module__
    ]
    public = [name for name in defined if not name.startswith("_")]
    assert {"gather", "handles", "backward_context"} <= set(public) and len(public) <= 33


@pytest.mark.parametrize("base", [SyncHandler, AllReduceHandler])
def test_the_parts_use_an_override_of_each_moved_member(base):
    for old, path in MOVED_METHODS.items():
        handler = type("Custom", (base,), {old: lambda self, value: (self, value)})(SyncConfig(1))
        assert attrgetter(path)(handler)(7) == (handler, 7)
    for old, path in MOVED_PROPERTIES.items():
        handler = type("Custom", (base,), {old: property(lambda self: self)})(SyncConfig(1))
        assert attrgetter(path)(handler) is handler


def test_overrides_are_called_in_a_step_and_can_extend_the_released_members():
    calls = []

    class Timed:
        def time_backward(self, sync_gradients):
            calls.append(sync_gradients)
            return super().time_backward(sync_gradients)

    class Custom(Timed, AllReduceHandler):
        @property
        def waited_seconds(self):
            return super().waited_seconds + 2.0

    class Derived(Custom):
        def read_traffic_counters(self):
            return SyncHandler.read_traffic_counters(self)._replace(sent_bytes=5.0)

    handler = Derived(SyncConfig(1))
    handler.traffic.times_ddp = True
    with handler.backward_context(True):
        torch.ones(1, requires_grad=True).backward()
    assert calls == [True] and handler.traffic.read_counters()[:2] == (5.0, 2.0)
    assert handler.traffic.read_waited_seconds_including_script() >= 2.0 and handler.sent_bytes == 0
    assert AllReduceHandler(SyncConfig(1)).waited_seconds == 0


def test_the_released_members_of_the_look_ahead_reach_its_part():
    moves = []

    class Custom(AllReduceHandler):
        def move_weights(self, model, ahead):
            moves.append(ahead)
            super().move_weights(model, ahead=ahead)

    handler = Custom(SyncConfig(1))
    model = torch.nn.Linear(1, 1)
    handler.look_ahead.apply_offsets(model)
    handler.average_parameters(model)
    assert moves == [True, False]

    handler.stays_ahead = True
    handler.while_moving_weights = torch.no_grad
    assert handler.look_ahead.keeps_offsets_between_steps
    assert handler.look_ahead.weight_edit_context is torch.no_grad
