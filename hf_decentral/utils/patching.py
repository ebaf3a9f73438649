"""Wrap the methods of one Trainer or Accelerator in one written order, or replace attributes for a while.

A part of the package declares each wrapper with :func:`wraps_method`, and applies it with
:func:`install_wrappers`. Wrappers are set on the instance, so they surround a subclass's override too. The
class's method is looked up at each call, since a script may patch the class after it has an instance.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from enum import IntEnum, auto
from functools import partial
from typing import Any, NamedTuple

Method = Callable[..., Any]


@contextmanager
def temporarily_set_attributes(target: object, **methods: object) -> Iterator[None]:
    """Set attributes on one instance or module inside the context."""
    previous_values = {name: vars(target)[name] for name in methods if name in vars(target)}
    vars(target).update(methods)
    try:
        yield
    finally:
        for name in methods:
            del vars(target)[name]
        vars(target).update(previous_values)


class Overlay:
    """Stands for an object, with some attributes replaced; all others are read from it and written to it.

    Passed as ``self`` to a method, it changes what that method sees, but not what the methods it calls see.
    """

    def __init__(self, target: object, /, **replaced: object) -> None:
        vars(self).update(replaced, _overlaid=target)

    @property  # type: ignore[misc]
    def __class__(self) -> type:  # super() and isinstance() must see the target's class.
        return type(self._overlaid)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._overlaid, name)

    def __setattr__(self, name: str, value: object) -> None:
        if name in vars(self):
            vars(self)[name] = value
        else:
            setattr(self._overlaid, name, value)


class TrainerLayer(IntEnum):
    """The parts and features that wrap a Trainer's methods, from the innermost to the outermost."""

    PLUGIN = auto()
    DEEPSPEED = auto()
    TRL_METHODS = auto()  # These wrappers call the class's function with a stand-in for the Trainer.
    STREAM_START = auto()  # Streamed gossip sends only after BALANCE has split the batch among the workers.
    LOCKSTEP = auto()
    CHECKPOINTS = auto()
    AVERAGED_WEIGHTS = auto()
    OPTIMIZER_MODE = auto()  # A schedule-free optimizer must change the weights before they are averaged.
    TRL_METRICS = auto()
    BALANCE = auto()
    ELASTIC = auto()  # It is outside BALANCE, since it sets the data position that BALANCE reads from.
    SAME_BATCH = auto()  # The same_batch setting undoes the loader's sharding, so all read one batch.
    GOSSIP_LOSS = auto()  # It is outside BALANCE, which reads the arguments that it sets.
    TIMING = auto()
    TRIAL = auto()


class AcceleratorLayer(IntEnum):
    """The parts and features that wrap an Accelerator's methods, from the innermost to the outermost."""

    GRADIENT_SYNC = auto()  # It is inside PLUGIN, since it extends the DDP options that PLUGIN sets.
    BACKEND = auto()
    MODEL_SAVES = auto()
    HANDLER = auto()
    PLUGIN = auto()  # The plugin must average the parameters before HANDLER releases them.
    METHOD_SWITCH = auto()  # It changes the handler, so no call of that may be running.
    CALL_TRACKING = auto()  # The other workers must learn of a collective before PLUGIN waits in it.
    UNMODIFIED_SCRIPT = auto()
    RESUME = auto()
    SIGNALS = auto()
    SEARCH = auto()
    TRIAL = auto()


Layer = TrainerLayer | AcceleratorLayer


class Declaration(NamedTuple):
    """The methods that a wrapper surrounds, its place in the order, and the subpackage that defines it."""

    layer: Layer
    names: tuple[str, ...]
    package: str


# @wraps_method records each wrapper function here, when the wrapper's module is imported.
DECLARATIONS: dict[Method, Declaration] = {}


class WrappedMethod(partial[Any]):
    """The chain of wrappers around one method of one instance.

    Attributes:
        original: what the innermost wrapper calls: the script's earlier patch of the instance, or else
            the class's current method.
        wrappers: the wrapper of each layer.
    """

    original: Method
    wrappers: dict[Layer, Method]
    __name__: str
    __wrapped__: Method

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        """Run the wrappers, unless they are running already and a later patch of the class calls back."""
        if isinstance(self.original, _ClassMethodCaller) and self.original.is_in_later_patch:
            return self.original.call_method_from_before_patch(*args, **kwargs)
        return super().__call__(*args, **kwargs)

    def apply_same_wrappers_to(self, method: Method) -> Method:
        """Return the same wrappers around another method."""
        for _, wrapper in sorted(self.wrappers.items()):
            method = partial(wrapper, method)
        return method


class _ClassMethodCaller:
    """Calls the class's current method for an instance.

    A script may save ``instance.method``, which is the chain of wrappers, and then patch the class with a
    function that calls what it saved. The wrappers are running already then, so that call must go straight to
    the method from before the patch. Otherwise it would recurse forever.
    """

    def __init__(self, target: object, name: str, unpatched: Any) -> None:
        self._target = target
        self._name = name
        self._unpatched_method = unpatched
        self.is_in_later_patch = False

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        method = _find_method_in_class(self._target, self._name)
        is_patched = method is not self._unpatched_method
        with self._mark_class_patch_as_running() if is_patched else nullcontext():
            return _bind_method(method, self._target)(*args, **kwargs)

    def call_method_from_before_patch(self, /, *args: Any, **kwargs: Any) -> Any:
        return _bind_method(self._unpatched_method, self._target)(*args, **kwargs)

    @contextmanager
    def _mark_class_patch_as_running(self) -> Iterator[None]:
        """Mark that a later patch is running, and give the instance a new chain for that time.

        A method that calls itself, as ``evaluate`` does, then passes through the wrappers again.
        """
        attributes = vars(self._target)
        running_chain = attributes.get(self._name)
        new_chain = None
        if isinstance(running_chain, WrappedMethod) and running_chain.original is self:
            original = _ClassMethodCaller(self._target, self._name, self._unpatched_method)
            new_chain = _build_wrapper_chain(
                original, running_chain.wrappers, self._name, running_chain.__wrapped__
            )
            attributes[self._name] = new_chain

        self.is_in_later_patch = True
        try:
            yield
        finally:
            self.is_in_later_patch = False
            if new_chain is not None and attributes.get(self._name) is new_chain:
                attributes[self._name] = running_chain


def wraps_method[Wrapper: Method](layer: Layer, *names: str) -> Callable[[Wrapper], Wrapper]:
    """Declare that a function wraps these methods. It gets the wrapped method, and then its arguments."""

    def declare_wrapper(wrapper: Wrapper) -> Wrapper:
        parts = wrapper.__module__.removeprefix("hf_decentral.").split(".")
        # These folders only group subpackages, so the name includes the next level: "sync.gossip".
        package = ".".join(parts[:2]) if parts[0] in ("features", "job", "sync", "tools") else parts[0]
        DECLARATIONS[wrapper] = Declaration(layer, names, package)
        return wrapper

    return declare_wrapper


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
        wrappers = current.wrappers | {layer: wrapper}
        unwrapped = current.__wrapped__
    else:
        original = vars(target).get(name) or _ClassMethodCaller(
            target, name, _find_method_in_class(target, name)
        )
        wrappers = {layer: wrapper}
        unwrapped = current
    setattr(target, name, _build_wrapper_chain(original, wrappers, name, unwrapped))


def _build_wrapper_chain(
    original: Method, wrappers: dict[Layer, Method], name: str, wrapped: Method
) -> Method:
    method = original
    for _, wrapper in sorted(wrappers.items()):
        method = WrappedMethod(wrapper, method)
        method.original = original
        method.wrappers = wrappers
        # inspect.signature() reads __name__ and __wrapped__, and so do our checks of whether a script has
        # replaced a method.
        method.__name__ = name
        method.__wrapped__ = wrapped
    return method


def call_class_method(target: object, name: str, /, *args: Any, **kwargs: Any) -> Any:
    """Call a method as Python would if the instance had no attribute of that name."""
    return _bind_method(_find_method_in_class(target, name), target)(*args, **kwargs)


def _find_method_in_class(target: object, name: str) -> Any:
    for owner in type(target).__mro__:
        if name in vars(owner):
            break
    return vars(owner)[name]


def _bind_method(method: Any, target: object) -> Any:
    # A class attribute without __get__, such as a mock, is called as it is, without ``self``.
    return method.__get__(target, type(target)) if hasattr(method, "__get__") else method
