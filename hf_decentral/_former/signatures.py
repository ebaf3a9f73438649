"""Released arguments, methods and attributes of functions and classes that have changed since.

An adapter receives today's function, then the arguments of a call in the released form. Calls in today's form
bypass it.
"""

from __future__ import annotations

import logging
import warnings
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import wraps
from importlib import import_module
from inspect import signature
from operator import attrgetter
from types import ModuleType
from typing import Any

from hf_decentral._former.renamed import RENAMED

Function = Callable[..., Any]
Predicate = Callable[[tuple[Any, ...], dict[str, Any]], bool]

PATCHES: dict[str, list[Callable[[ModuleType], None]]] = defaultdict(list)
"""The functions to apply to a module after its import, by module name."""


def _register_compatibility_patch(target: str, make_replacement: Function) -> None:
    """Arrange for the attribute ``target`` to be replaced when its module is imported.

    ``target`` is ``module:name`` or ``module:Class.name``. ``make_replacement`` receives its current value
    (None if it has none) and returns the new one.
    """
    home, _, path = target.partition(":")
    cls, _, name = path.rpartition(".")

    def apply(module: ModuleType) -> None:
        owner = getattr(module, cls) if cls else module
        setattr(owner, name, make_replacement(getattr(owner, name, None)))

    PATCHES[home].append(apply)


def _add_class_attribute(target: str, member: object) -> None:
    _register_compatibility_patch(target, lambda _: member)


def _register_old_signature_shim(
    target: str, keywords: str, when: Predicate | None = None
) -> Callable[[Function], Function]:
    """Return a decorator that installs a backward-compatibility adapter on the function ``target``.

    Calls that use one of the old ``keywords``, or that satisfy ``when``, go to the adapter.
    """
    former = frozenset(keywords.split())

    def register(adapter: Function) -> Function:
        def wrap(current: Function) -> Function:
            @wraps(current)
            def call(*args: Any, **kwargs: Any) -> Any:
                if not former.isdisjoint(kwargs) or (when is not None and when(args, kwargs)):
                    return adapter(current, *args, **kwargs)
                return current(*args, **kwargs)

            vars(call).update(former_keywords=former, former_adapter=adapter)
            return call

        _register_compatibility_patch(target, wrap)
        return adapter

    return register


def _make_positional_arg_predicate(position: int, kind: Any = object) -> Predicate:
    """Return a predicate that tests whether a call's positional argument at ``position`` (``self`` is 0) has
    the type ``kind``, to detect calls with an old signature.
    """
    return lambda args, _: len(args) > position and isinstance(args[position], kind)


def _accept_old_argument_names(target: str, **new: str) -> None:
    @_register_old_signature_shim(target, " ".join(new))
    def adapter(current: Function, *args: Any, **kwargs: Any) -> Any:
        renamed = {new[old]: kwargs.pop(old) for old in new if old in kwargs}
        return current(*args, **(kwargs | renamed))  # dataclasses.replace passes both names


def _mark_as_accepting_old_kwargs(target: str, keywords: str) -> None:
    """Mark the function ``target`` as still accepting these keyword arguments of earlier releases.

    Use it for a function that handles them itself, because it runs too often to be wrapped in an adapter.
    """

    def mark(current: Function) -> Function:
        vars(current).update(former_keywords=frozenset(keywords.split()))
        return current

    _register_compatibility_patch(target, mark)


def _accept_old_field_names(cls: str, **new: str) -> None:
    _accept_old_argument_names(f"{cls}.__init__", **new)
    for old, name in new.items():
        _add_class_attribute(f"{cls}.{old}", property(attrgetter(name)))


def _link_overrides(owner: Any, old_name: str, new_name: str) -> None:
    """Make an override of a class attribute under either name take effect under both, in all subclasses."""
    earlier = vars(owner).get("__init_subclass__")

    def link(cls: Any) -> None:
        nearest = next(base for base in cls.__mro__ if {old_name, new_name} & vars(base).keys())
        if old_name not in vars(nearest):
            setattr(cls, old_name, vars(nearest)[new_name])
        elif new_name not in vars(nearest) and not nearest.__module__.startswith("hf_decentral."):
            setattr(cls, new_name, vars(nearest)[old_name])
        for subclass in cls.__subclasses__():
            link(subclass)

    def init_subclass(cls: Any, /, **kwargs: Any) -> None:
        (earlier.__get__(None, cls) if earlier else super(owner, cls).__init_subclass__)(**kwargs)
        link(cls)

    link(owner)
    owner.__init_subclass__ = classmethod(init_subclass)


def _add_alias(location: str, old_name: str, new_name: str) -> None:
    """Keep ``old_name`` working as an alias of the renamed function, class or method ``new_name``.

    ``location`` is ``module`` or ``module:Class``. A subclass may override a method under either name.
    """
    name, _, cls = location.partition(":")

    def apply(module: ModuleType) -> None:
        if cls:
            _link_overrides(getattr(module, cls), old_name, new_name)
        else:
            setattr(module, old_name, getattr(module, new_name))

    PATCHES[name].append(apply)


for _home, _names in RENAMED.items():
    for _old, _new in _names.items():
        _add_alias(_home, _old, _new)


def _keep_former_text_logger(module: ModuleType) -> None:
    """Let the logger ``hf_decentral.text``, which the released scripts silence, govern ``tools/text/``."""
    former = logging.getLogger("hf_decentral.text")
    former.parent = logging.getLogger("hf_decentral.tools")
    logging.getLogger(module.__name__).parent = former


PATCHES["tools.text"].append(_keep_former_text_logger)

# ---- training ----

_accept_old_argument_names(
    "trainer.lockstep:SyncedCallbackHandler.__init__",
    consensus="use_averaged_weights",
    watch_weights="warn_if_weights_are_read",
    prepare_update="before_optimizer_step",
)
_accept_old_argument_names(
    "trainer.zero_nodes:ZeroTrainerPatches.__init__", prepare_update="before_optimizer_step"
)
_add_class_attribute("sync.gossip.handle:Gossip.settle", lambda self, lanes=None: self.wait_for_exchange())
_add_class_attribute(
    "sync.gossip.handle:Gossip.flats", lambda self: [b.flatten_params() for b in self.wait_and_get_buckets()]
)
_add_class_attribute(
    "sync.gossip.handle:Gossip.attach",
    lambda self, model, guard: import_module("hf_decentral.sync.gossip.hooks").install_hooks(
        self, model, guard
    ),
)
_add_class_attribute("plugin.plugin:DecentralizedPlugin.owed", lambda self: self.handler.state_dict())
_add_class_attribute(
    "plugin.plugin:DecentralizedPlugin.owe", lambda self, owed: self.handler.load_state_dict(owed)
)
_mark_as_accepting_old_kwargs("sync.transport.memory:InMemoryTransport.start", "lane")
_mark_as_accepting_old_kwargs("sync.transport.processes:ProcessTransport.start", "lane")


@_register_old_signature_shim("sync.gossip.attach:decentralize", "early")
def _adapt_decentralize_call(current: Function, *args: Any, early: bool, **kwargs: Any) -> Any:
    if early:
        warnings.warn("early=True has no effect: the update runs in step()", FutureWarning, stacklevel=3)
    return current(*args, **kwargs)


@_register_old_signature_shim(
    "errors:DecentralizedError.__init__", "", lambda args, kwargs: len(args) < 3 and not kwargs
)
def _adapt_error_init(init: Function, self: Exception, *text: object) -> None:
    self.args = text


@_register_old_signature_shim(
    "errors:PeerLost.__init__", "text", lambda args, kwargs: len(args) + len(kwargs) == 4
)
def _adapt_peer_lost_init(init: Function, self: Any, text: str, workers: tuple[int, ...], round: int) -> None:
    self.args = (text,)
    self.workers = workers
    self.round = round


# ---- custom averaging methods, codecs and topologies ----


def _is_old_style_merge_callback(land: Function | None) -> bool:
    return land is not None and sum(p.default is p.empty for p in signature(land).parameters.values()) == 4


def _adapt_old_style_merge_callback(exchange: Function, land: Function) -> tuple[Function, Function]:
    """Adapt the callbacks of a custom averaging method that was written for an earlier release.

    ``exchange`` sends the parameters, and ``land`` merges what arrives. The old ``land(x, arrived, sent,
    state)`` also took the parameters as they were sent, so the returned wrappers keep a copy and pass it on.
    """
    sent = {}

    def begin(x: Any, round: Any, state: Any) -> Any:
        sent[id(state)] = x.clone()
        return exchange(x, round, state)

    return begin, lambda x, arrived, state: land(x, arrived, sent.pop(id(state), arrived), state)


@_register_old_signature_shim(
    "sync.gossip.averaging.base:Averaging.__init__",
    "orders whole mutual push check_topology check_optimizer",
    lambda args, kwargs: (
        _make_positional_arg_predicate(3, bool)(args, kwargs)
        or _is_old_style_merge_callback(kwargs.get("land"))
    ),
)
def _adapt_averaging_init(
    init: Function, self: Any, exchange: Function, prepare: Any = None, background: bool = False,
    repeats: bool = False, gradient: Any = None, measure: Any = None, land: Any = None, message: Any = None,
    orders: Sequence[str] = ("awc", "atc", "cta"), whole: bool = False, mutual: bool = False,
    push: bool = False, informed: bool = False, single: bool = False, joins: bool = True, delays: bool = True,
    check_topology: Any = None, check_optimizer: Any = None, **newer: Any,
) -> None:  # fmt: skip
    from hf_decentral.sync.gossip.averaging import base

    def custom_checks(plan: base.GossipPlan) -> None:
        if check_topology is not None and plan.topology.workers > 1:
            check_topology(plan.topology)
        if check_optimizer is not None and plan.optimizer is not None:
            check_optimizer(plan.optimizer)

    checks = (
        whole and base.check_global_average,
        mutual and base.check_symmetric_rounds,
        newer.pop("check", None),
    )
    check = base.combine_plan_checks(
        base.require_order(*orders), custom_checks, *filter(None, checks), push=push
    )
    if _is_old_style_merge_callback(land):
        exchange, land = _adapt_old_style_merge_callback(exchange, land)
    init(
        self, exchange, prepare, check=check, background=background, repeats=repeats, gradient=gradient,
        measure=measure, land=land, message=message, informed=informed, single=single, joins=joins,
        delays=delays, **newer,
    )  # fmt: skip


def _cast_defaults_to_int_or_float(defaults: Sequence[Any], is_integer: Sequence[bool]) -> tuple[Any, ...]:
    """Convert each numeric default argument to int if its entry in ``is_integer`` is true, else to float.

    Earlier releases marked integer-only arguments with such booleans; today the default's type marks them.
    """
    kinds = {position: int for position, integer in enumerate(is_integer) if integer}
    return tuple(kinds.get(k, float)(x) if isinstance(x, int | float) else x for k, x in enumerate(defaults))


@_register_old_signature_shim(
    "utils.names:RegistryEntry.__init__", "make whole", _make_positional_arg_predicate(4)
)
def _adapt_averaging_entry_init(
    init: Function, self: Any, make: Function, summary: str, defaults: Any = (), whole: Any = ()
) -> None:
    init(self, make, summary, _cast_defaults_to_int_or_float(defaults, whole))


@_register_old_signature_shim(
    "sync.codecs:CodecEntry.__init__", "make whole", _make_positional_arg_predicate(2, Callable)
)
def _adapt_codec_entry_init(
    init: Function,
    self: Any,
    make: Function,
    gamma: Any = lambda *_: 1.0,
    defaults: Any = (),
    whole: Any = (),
) -> None:
    init(
        self,
        lambda *numbers: make(False, *numbers),
        "",
        _cast_defaults_to_int_or_float(defaults, whole),
        gamma,
    )


@_register_old_signature_shim("sync.codecs.base:Codec.__init__", "spreads", _make_positional_arg_predicate(1))
def _adapt_codec_init(init: Function, self: Any, spreads: bool = False) -> None:
    init(self)
    self.spreads = spreads


@_register_old_signature_shim(
    "sync.codecs.blockwise:Blockwise.__init__", "spreads", _make_positional_arg_predicate(2, bool)
)
def _adapt_blockwise_codec_init(init: Function, self: Any, bits: int, spreads: bool = False) -> None:
    init(self, bits)
    self.spreads = spreads


@_register_old_signature_shim(
    "sync.codecs.half:Half.__init__", "spreads", _make_positional_arg_predicate(2, bool)
)
def _adapt_half_codec_init(init: Function, self: Any, dtype: Any, spreads: bool = False) -> None:
    init(self, dtype)
    self.spreads = spreads


_add_class_attribute(
    "sync.codecs.modulo:Modulo.add_difference_",
    lambda self, out, code, own, weight, row: self.against(own, row).add_(out, code, weight),
)


@_register_old_signature_shim(
    "topology:TopologyRegistryEntry.__init__", "make", _make_positional_arg_predicate(3, bool)
)
def _adapt_topology_entry_init(
    init: Function, self: Any, make: Function, summary: str, exact: bool = False,
    serves: Function = lambda _: True, defaults: Any = (), drawn: bool = False,
) -> None:  # fmt: skip
    init(self, make, summary, defaults, exact=exact, serves=serves, drawn=drawn)


@_register_old_signature_shim(
    "topology.base:Topology.__init__", "", _make_positional_arg_predicate(6, tuple | None)
)
def _adapt_topology_init(
    init: Function, self: Any, name: str, workers: int, period: int | None, at: Function, phases: Any = (),
    hosts: Any = None, least: float = 0.0, push: bool = False,
) -> None:  # fmt: skip
    init(self, name, workers, period, at, phases, hosts=hosts, least=least, push=push)
