"""Released members of ``SyncHandler`` that now belong to its parts. A subclass may still override them."""

from __future__ import annotations

from functools import wraps
from types import ModuleType
from typing import Any

from hf_decentral._former.signatures import PATCHES

# The path from the handler to each member, by its released name.
MOVED_PROPERTIES = {
    "sent_bytes": "traffic.sent_bytes",
    "waited_seconds": "traffic.waited_seconds",
    "stopwatch": "traffic.stopwatch",
    "transport": "messages.transport",
    "wraps_in_ddp": "ddp.is_used",
    "stays_ahead": "look_ahead.keeps_offsets_between_steps",
    "while_moving_weights": "look_ahead.weight_edit_context",
}
MOVED_METHODS = {
    "read_traffic_counters": "traffic.read_counters",
    "read_all_waited_seconds": "traffic.read_waited_seconds_including_script",
    "time_communication_wait": "traffic.time_wait",
    "time_backward": "traffic.time_backward",
    "find_worker_hosts": "messages.find_worker_hosts",
    "open_join": "ddp.open_join",
    "create_gradient_group": "ddp.create_process_group",
    "gather_in_gradient_group": "ddp.gather",
    "set_averaged_parameters": "ddp.set_averaged_parameters",
    "gather_moments": "checkpoints.gather_moments",
    "use_local_weights": "checkpoints.use_local_weights",
    "find_drifted_processes": "checkpoints.find_drifted_processes",
    "move_weights": "look_ahead._shift_weights",
}
_MOVED = MOVED_PROPERTIES | MOVED_METHODS
# These were plain attributes, so a script may assign to them.
_WRITABLE = ("stopwatch", "stays_ahead", "while_moving_weights")


def _make_alias(old_name: str) -> Any:
    """Return a member that reaches the part's implementation, so that an override can call ``super()``."""
    owner, name = _MOVED[old_name].split(".")

    def get(handler: Any) -> Any:
        part = getattr(handler, owner)
        if name in vars(kind := type(part)).get("_redirected", ()):
            return getattr(super(kind, part), name)
        return getattr(part, name)

    def call(handler: Any, /, *args: Any, **kwargs: Any) -> Any:
        return get(handler)(*args, **kwargs)

    def assign(handler: Any, value: Any) -> None:
        setattr(getattr(handler, owner), name, value)

    if old_name in _WRITABLE:
        return property(get, assign)
    return call if old_name in MOVED_METHODS else property(get)


def _redirect_to_overrides(handler: Any, old_names: list[str]) -> None:
    """Give each of a handler's parts a subclass that looks up the overridden members on the handler."""
    redirects: dict[str, dict[str, Any]] = {}
    for old_name in old_names:
        owner, name = _MOVED[old_name].split(".")
        redirects.setdefault(owner, {})[name] = _make_redirect(old_name)
    for owner, members in redirects.items():
        part = getattr(handler, owner)
        part.__class__ = type(type(part).__name__, (type(part),), {**members, "_redirected": set(members)})


def _make_redirect(old_name: str) -> property:
    def get(part: Any) -> Any:
        return getattr(part.handler, old_name)

    def assign(part: Any, value: Any) -> None:
        setattr(part.handler, old_name, value)

    return property(get, assign)


def _keep_moved_members(module: ModuleType) -> None:
    base = module.SyncHandler
    for old_name in _MOVED:
        setattr(base, old_name, _make_alias(old_name))

    def init_subclass(cls: Any, /, **kwargs: Any) -> None:
        super(base, cls).__init_subclass__(**kwargs)
        if not (overridden := [name for name in _MOVED if getattr(cls, name) is not getattr(base, name)]):
            return
        original = cls.__init__

        @wraps(original)
        def init(self: Any, /, *args: Any, **kwargs: Any) -> None:
            original(self, *args, **kwargs)
            if type(self) is cls:  # only the outermost constructor has the final parts
                _redirect_to_overrides(self, overridden)

        cls.__init__ = init

    base.__init_subclass__ = classmethod(init_subclass)


PATCHES["sync.handlers.base"].append(_keep_moved_members)
