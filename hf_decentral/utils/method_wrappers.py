"""Wrap the methods of one Trainer or Accelerator, in one written order.

A feature declares each wrapper with :func:`wraps_method`, and applies it with :func:`install_wrappers`.
Wrappers are set on the instance, so they surround a subclass's override too. The class's method is looked up
at each call, since a script may patch the class after it has an instance.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from enum import IntEnum, auto
from functools import partial
from typing import Any, NamedTuple, TypeVar

Method = Callable[..., Any]
_Wrapper = TypeVar("_Wrapper", bound=Method)


class TrainerLayer(IntEnum):
    """The features that wrap a Trainer's methods, from the innermost to the outermost."""

    PLUGIN = auto()
    CALIBRATION = auto()
    DEEPSPEED = auto()
    TRL_METHODS = auto()  # these call the class's function with a stand-in for the Trainer
    STREAM_START = auto()  # after BALANCE has agreed on a step's shares
    LOCKSTEP = auto()
    CHECKPOINTS = auto()
    AVERAGED_WEIGHTS = auto()
    OPTIMIZER_MODE = auto()  # a schedule-free optimizer changes the weights before they are averaged
    TRL_METRICS = auto()
    BALANCE = auto()
    ELASTIC = auto()  # it chooses the position in the data that balancing reads from
    SAME_BATCH = auto()  # it undoes the loader's sharding among the workers
    STREAM_END = auto()
    TIMING = auto()


class AcceleratorLayer(IntEnum):
    """The features that wrap an Accelerator's methods, from the innermost to the outermost."""

    GRADIENT_SYNC = auto()  # it extends the DDP options that PLUGIN sets
    BACKEND = auto()
    MODEL_SAVES = auto()
    HANDLER = auto()
    PLUGIN = auto()  # it averages the parameters before HANDLER releases them
    CALL_TRACKING = auto()  # it tells the other workers of a collective before PLUGIN waits in it
    UNMODIFIED_SCRIPT = auto()
    QUIET_READS = auto()
    SIGNALS = auto()
    SEARCH = auto()
    CALIBRATION = auto()


Layer = TrainerLayer | AcceleratorLayer


class Declaration(NamedTuple):
    """The methods that a wrapper surrounds, its place in the order, and the subpackage that defines it."""

    layer: Layer
    names: tuple[str, ...]
    package: str


DECLARATIONS: dict[Method, Declaration] = {}  # of the modules that are loaded


class WrappedMethod(partial[Any]):
    """The chain of wrappers around one method of one instance.

    Attributes:
        original: what the innermost wrapper calls: the script's earlier patch of the instance, or else
            the class's current method.
    """

    original: Method
    wrappers: dict[Layer, Method]
    __name__: str
    __wrapped__: Method

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        """Run the chain, unless a patch inside it makes this call."""
        if isinstance(self.original, _ClassMethod) and self.original.is_in_later_patch:
            return self.original.call_unpatched(*args, **kwargs)
        return super().__call__(*args, **kwargs)

    def apply_to(self, method: Method) -> Method:
        """Return the same wrappers around another method."""
        for _, wrapper in sorted(self.wrappers.items()):
            method = partial(wrapper, method)
        return method


class _ClassMethod:
    """Calls the class's current method for an instance.

    A later patch of the class may call the instance's method as it was, which the script has saved. That is
    the chain, whose wrappers are running already. So it must then lead to the method from before the patch.
    """

    def __init__(self, target: object, name: str, unpatched: Any) -> None:
        self._target = target
        self._name = name
        self._unpatched = unpatched
        self.is_in_later_patch = False

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        method = _find_in_class(self._target, self._name)
        with nullcontext() if method is self._unpatched else self._enter_later_patch():
            return _bind_method(method, self._target)(*args, **kwargs)

    def call_unpatched(self, /, *args: Any, **kwargs: Any) -> Any:
        return _bind_method(self._unpatched, self._target)(*args, **kwargs)

    @contextmanager
    def _enter_later_patch(self) -> Iterator[None]:
        """Give the instance a new chain meanwhile, for a method that calls itself, as ``evaluate`` does."""
        attributes = vars(self._target)
        saved = fresh = attributes.get(self._name)
        if isinstance(saved, WrappedMethod) and saved.original is self:
            original = _ClassMethod(self._target, self._name, self._unpatched)
            fresh = attributes[self._name] = _build_chain(
                original, saved.wrappers, self._name, saved.__wrapped__
            )
        self.is_in_later_patch = True
        try:
            yield
        finally:
            self.is_in_later_patch = False
            if fresh is not saved and attributes.get(self._name) is fresh:
                attributes[self._name] = saved


def wraps_method(layer: Layer, *names: str) -> Callable[[_Wrapper], _Wrapper]:
    """Declare that a function wraps these methods. It gets the wrapped method, and then its arguments."""

    def declare(wrapper: _Wrapper) -> _Wrapper:
        parts = wrapper.__module__.removeprefix("hf_decentral.").split(".")
        # These three folders only group subpackages.
        package = ".".join(parts[:2]) if parts[0] in ("job", "sync", "tools") else parts[0]
        DECLARATIONS[wrapper] = Declaration(layer, names, package)
        return wrapper

    return declare


def install_wrappers(target: object, *wrappers: Method) -> None:
    """Apply declared wrappers, given as functions, bound methods or partials, to a Trainer or Accelerator."""
    for wrapper in wrappers:
        function = getattr(wrapper, "func", wrapper)
        declaration = DECLARATIONS[getattr(function, "__func__", function)]
        for name in declaration.names:
            add_wrapper(target, name, declaration.layer, wrapper)


def add_wrapper(target: object, name: str, layer: Layer, wrapper: Method) -> None:
    """Put a wrapper into a method's chain, in place of any earlier one of its layer."""
    current = getattr(target, name)
    if isinstance(current, WrappedMethod):
        original = current.original
        wrappers = {**current.wrappers, layer: wrapper}
        current = current.__wrapped__
    else:
        original = vars(target).get(name) or _ClassMethod(target, name, _find_in_class(target, name))
        wrappers = {layer: wrapper}
    setattr(target, name, _build_chain(original, wrappers, name, current))


def _build_chain(original: Method, wrappers: dict[Layer, Method], name: str, wrapped: Method) -> Method:
    method = original
    for _, outer in sorted(wrappers.items()):
        method = WrappedMethod(outer, method)
        method.original = original
        method.wrappers = wrappers
        # For inspect.signature(), and for the checks whether a method is the library's.
        method.__name__ = name
        method.__wrapped__ = wrapped
    return method


def call_class_method(target: object, name: str, /, *args: Any, **kwargs: Any) -> Any:
    """Call a method as Python would if the instance had no attribute of that name."""
    return _bind_method(_find_in_class(target, name), target)(*args, **kwargs)


def _find_in_class(target: object, name: str) -> Any:
    for kind in type(target).__mro__:
        if name in vars(kind):
            break
    return vars(kind)[name]


def _bind_method(method: Any, target: object) -> Any:
    # A mock, or another object's bound method, gets no ``self``.
    return method.__get__(target, type(target)) if hasattr(method, "__get__") else method
