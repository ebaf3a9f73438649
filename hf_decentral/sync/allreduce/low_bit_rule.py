"""Decide in which jobs ``auto`` may go below 4 bits: only in the kinds whose loss was measured there.

Such a format sends a part of each gradient late, and has no zero. Those measurements train one language model
with Adam, and apply one unchanged mean gradient in each step; see benchmarks/RESULTS.md. On other jobs the
loss can be much higher. The choice of format and all advice ask :func:`find_unmeasured_feature`.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.utils import prune
from torch.utils.weak import WeakIdKeyDictionary

from hf_decentral.sync.allreduce.buckets import get_trainable_shapes
from hf_decentral.sync.codecs.gradients import adapters
from hf_decentral.sync.replicas.parameters import MIN_PRUNED_SHARE, has_pruned_weights, is_dtensor
from hf_decentral.sync.transport.link_test import LinkBandwidth

SEVERAL_MEANS = "a script that averages gradients several times in a step"
SEVERAL_OPTIMIZERS = "several optimizers"
MASKS = "a script that prunes weights or masks gradients"
LACK_OF_DISK = "a lack of disk space for its checkpoints"
_ADAM_OF_BITSANDBYTES = "bitsandbytes.optim.adam", "bitsandbytes.optim.adamw"  # modules
_REPEATED_STEPS = 3  # a script may skip a few bad batches
_LIBRARIES = "hf_decentral.", "deepspeed."  # whose hooks change no gradient


class RunConditions(NamedTuple):
    """What a run knows beyond its gradients.

    Attributes:
        link: each sender's share of the link between hosts; None to have it tested.
        has_known_optimizer: whether the step ratios of adapters hold for the run's optimizer and betas.
        can_use_idle_link: whether the start of each step is reported to ``HostMean.send_residuals``.
        planned_steps: the run's length, or 0 if it is unknown.
        has_adam: whether all optimizers are Adam or AdamW, with betas with which ``split`` was measured.
        optimizer: its name for messages, with any betas that were not measured; empty if it is unknown.
        models: those that the run trains.
        num_optimizers: how many train them.
        can_look_ahead: False if the settings or the script's passes keep the steps from looking ahead.
        has_several_means: whether the script has averaged gradients more than once in a step.
        is_fine_tuning: whether the model was pretrained.
        plain_itemsize: the bytes that torch sends for an element in ``plain``; 0 if ``HostMean`` sends it.
        sharded_itemsize: the bytes that a sharded stock job sends for an element; 0 under DDP.
        script_hook: a phrase for the script's compression hook, if that sends ``plain``.
        announces: False under ``method=auto``, where the report says what was chosen.
        began_without_gradients: whether this step began with a pass without gradients, as under PPO.
        has_disk_for_residuals: False if checkpoints with quantization residuals would not fit a disk.
        is_choice_final: False if the run has resumed from the middle of a trial.
    """

    link: LinkBandwidth | None = None
    has_known_optimizer: bool = False
    can_use_idle_link: bool = False
    planned_steps: int = 0
    has_adam: bool = False
    optimizer: str = ""
    models: Sequence[nn.Module] = ()
    num_optimizers: int = 1
    can_look_ahead: bool = True
    has_several_means: bool = False
    is_fine_tuning: bool = False
    plain_itemsize: float = 0.0
    sharded_itemsize: float = 0.0
    script_hook: str = ""
    announces: bool = True
    began_without_gradients: bool = False
    has_disk_for_residuals: bool = True
    is_choice_final: bool = True

    def find_unmeasured_optimizer(self, is_adapter: bool) -> str:
        """Return the optimizer's name if the loss below 4 bits was not measured with it; else nothing."""
        is_measured = self.has_known_optimizer if is_adapter else self.has_adam
        return "" if is_measured else self.optimizer or "an unknown optimizer"

    def find_unmeasured(self, is_adapter: bool) -> str:
        """Return a phrase for what keeps ``auto`` from going below 4 bits; nothing if it may."""
        if self.has_several_means:
            return SEVERAL_MEANS
        feature = find_unmeasured_feature(self.models, self.num_optimizers)
        if not feature and not self.can_look_ahead:
            return "steps that do not look ahead"
        return feature or self.find_unmeasured_optimizer(is_adapter)


def are_known_optimizers(kinds: Sequence[type]) -> bool:
    """Return whether the step ratios of adapters hold for these classes. A subclass may take another step."""
    adams = torch.optim.Adam, torch.optim.AdamW
    return bool(kinds) and all(kind in adams or kind.__module__ in _ADAM_OF_BITSANDBYTES for kind in kinds)


def find_unmeasured_feature(models: Sequence[nn.Module], num_optimizers: int) -> str:
    """Return a phrase for what keeps ``auto`` from going below 4 bits with these models, or nothing.

    It reads all trained weights, so call it once, and not in every step.
    """
    if num_optimizers > 1:
        return SEVERAL_OPTIMIZERS
    for model in models:
        if not trains_language_model(model):
            return "this kind of model"
        shapes = get_trainable_shapes(model)
        is_measured = adapters.find_adapter_rank(shapes) and adapters.is_measured_adapter(shapes)
        if adapters.find_adapter_matrices(shapes) and not is_measured:
            return "this kind of adapter"
    return find_gradient_edits(models)


def find_gradient_edits(models: Sequence[nn.Module]) -> str:
    """Return a phrase for a script's masks or hooks, which a message without zeros would undo; or nothing."""
    for model in models:
        params = [p for p in model.parameters() if p.requires_grad]
        if prune.is_pruned(model) or any(map(has_pruned_weights, params)):
            return MASKS
        if any(any(_iterate_script_hooks(p)) for p in params):
            return "a script with hooks on gradients"
    return ""


def trains_language_model(model: nn.Module) -> bool:
    """Return whether all trained parameters belong to one model of transformers that generates text from
    text. Wrappers such as DDP's and PEFT's may surround it.
    """
    pretrained = [module for module in model.modules() if hasattr(type(module), "main_input_name")]
    if not pretrained or any(module.main_input_name != "input_ids" for module in pretrained):
        return False
    inside = {id(p) for p in pretrained[0].parameters()}
    is_alone = all(id(p) in inside for p in model.parameters() if p.requires_grad)
    return is_alone and hasattr(type(pretrained[0]), "generate")


class MeanCounter:
    """Counts a model's mean gradients between two optimizer steps.

    A script with several may discard one, as a GAN does, whose late part would still reach the next step.

    Attributes:
        means: how many there have been since the last step.
        steps_with_several: the steps that had more than one mean that did not overflow.
    """

    def __init__(self) -> None:
        self.means = 0
        self.steps_with_several = 0
        self._finite_means: Tensor | int = 0

    @property
    def is_repeated(self) -> bool:
        """Whether steps have repeatedly had several means."""
        return self.steps_with_several >= _REPEATED_STEPS

    def has_several_in_this_step(self) -> bool:
        """Return whether the step in progress has several means. Only then does it wait for the device."""
        return self.means > 1 and bool(self._finite_means > 1)

    def count_mean(self, checksums: Tensor) -> None:
        """Count a backward pass whose gradients were averaged."""
        self.means += 1
        self._finite_means = self._finite_means + checksums.sum().isfinite().int()

    def count_step(self) -> None:
        """Count an optimizer step."""
        if not self.is_repeated and self.has_several_in_this_step():
            self.steps_with_several += 1
        self.means = 0
        self._finite_means = 0


class MaskDetector:
    """Finds out whether a script's hooks mask gradients before they are quantized, which would lose the mask.

    Hooks may also just log, and on one worker only. So the first call of each hook is watched.

    Attributes:
        has_seen_mask: whether a hook has zeroed elements. Whole rows and columns do not count, since they
            stay zero in every format.
        has_hook_on_pruned_weights: whether a hook may be such a mask. This is known a pass earlier.
    """

    def __init__(self) -> None:
        self.has_seen_mask = False
        self.has_hook_on_pruned_weights = False
        self._watched_hook_ids: Any = WeakIdKeyDictionary()

    def watch_hooks(self, params: Iterable[Tensor], is_adapter: bool) -> None:
        """Watch the hooks that are new since the last call."""
        for p in params:
            # The hooks of FSDP2's parameters run after the mean.
            if not (p._backward_hooks or p._post_accumulate_grad_hooks) or is_dtensor(p):
                continue
            watched = self._watched_hook_ids.setdefault(p, set())
            for hooks, hook_id in list(_iterate_script_hooks(p)):
                if hook_id not in watched:
                    watched.add(hook_id)
                    hooks[hook_id] = self._watch_first_call(hooks[hook_id], is_adapter)
                    self.has_hook_on_pruned_weights |= has_pruned_weights(p)

    def _watch_first_call(self, hook: Callable[[Tensor], Any], is_adapter: bool) -> Callable[[Tensor], Any]:
        detector_ref = weakref.ref(self)
        is_first_call = True

        def watch(tensor: Tensor) -> Any:
            nonlocal is_first_call
            detector = detector_ref()
            # A hook that runs after accumulation gets the parameter, and may change its gradient in place.
            is_parameter = isinstance(tensor, nn.Parameter)
            gradient = tensor.grad if is_parameter else tensor
            if not is_first_call or detector is None or gradient is None:
                return hook(tensor)
            was_nonzero = gradient != 0
            is_first_call = not was_nonzero.any()  # LoRA's first gradient is zero, and shows no mask
            result = hook(tensor)
            gradient = tensor.grad if is_parameter else gradient
            gradient = gradient if result is None else result
            if gradient is not None and _would_lose_mask(was_nonzero, gradient != 0, is_adapter):
                detector.has_seen_mask = True
            return result

        watch.__module__ = getattr(getattr(hook, "func", hook), "__module__", "")  # it stays the script's
        return watch


def _would_lose_mask(was_nonzero: Tensor, is_nonzero: Tensor, is_adapter: bool) -> bool:
    """Return whether a hook has made zeros outside whole rows and columns of a matrix below 4 bits."""
    matrices = adapters.list_matrices({"": is_nonzero.shape})
    if not matrices or (min(matrices[""]) < adapters.WIDE and not is_adapter):
        return False
    kept = is_nonzero.flatten(1)
    in_used_lines = was_nonzero.flatten(1) & kept.any(0) & kept.any(1, keepdim=True)
    return bool((in_used_lines & ~kept).sum() > MIN_PRUNED_SHARE * in_used_lines.sum())


def _iterate_script_hooks(p: Tensor) -> Iterator[tuple[dict[int, Any], int]]:
    """Yield the table and the key of each hook that the script has put on a parameter's gradient."""
    tables: tuple[Any, ...] = p._backward_hooks, p._post_accumulate_grad_hooks
    for hooks in filter(None, tables):
        for hook_id, hook in hooks.items():
            function = getattr(hook, "func", hook)
            if not str(getattr(function, "__module__", "")).startswith(_LIBRARIES):
                yield hooks, hook_id
