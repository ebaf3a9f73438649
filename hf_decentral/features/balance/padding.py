"""Tell from a Trainer's classes and arguments whether its samples may be regrouped. Nothing is run."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from torch import nn

from hf_decentral.features.balance.device import compiles_each_shape
from hf_decentral.features.balance.known_loss import TrainerLoss
from hf_decentral.features.balance.lengths.inputs import PaddingRule
from hf_decentral.features.balance.shares import LossReduction
from hf_decentral.features.trl import samples
from hf_decentral.trainer.heads import unwrap_to_head
from hf_decentral.trainer.interface import PluginTrainer
from hf_decentral.trainer.own_code import LIBRARIES, find_custom_layer, join_models
from hf_decentral.trainer.upstream import is_defined_in

_DECLARE = "If it treats each sample alike in any batch, set trainer.ignores_padding = True"
_ROPES_BY_LENGTH = ("dynamic", "longrope")  # their frequencies follow the longest sample of a pass
_ATTENTIONS = ("eager", "sdpa", "flash_attention", "kernels-community/")  # not flex_attention, which compiles
# torch's layers that act on each position separately.
_BY_POSITION = (
    *(nn.Linear, nn.Embedding, nn.LayerNorm, nn.RMSNorm, nn.Dropout, nn.Identity, nn.CrossEntropyLoss),
    *(nn.Sequential, nn.ModuleList, nn.ModuleDict, nn.ParameterList, nn.ParameterDict),
    *(nn.ReLU, nn.LeakyReLU, nn.GELU, nn.SiLU, nn.Tanh, nn.Sigmoid),
)
_HOOK_TABLES = ("_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks")


class PaddingWatch:
    """Keeps a Trainer's rule up to date with the hooks that callbacks add during training."""

    def __init__(self, trainer: PluginTrainer, loss: TrainerLoss) -> None:
        self._trainer = trainer
        self._loss = loss
        self._models = join_models(trainer)
        self._parameters = list(self._models.parameters())
        self._tables = [getattr(layer, name) for layer in self._models.modules() for name in _HOOK_TABLES]
        self._tables += [getattr(nn.modules.module, f"_global{name}") for name in _HOOK_TABLES]
        self._hooks: list[object] | None = None
        self._rule = PaddingRule()

    def find_rule(self) -> PaddingRule:
        """Return what is known or declared to leave this step's gradient and logged metrics as they are."""
        tables = [
            table for p in self._parameters for table in (p._backward_hooks, p._post_accumulate_grad_hooks)
        ]
        hooks = [hook for table in filter(None, self._tables + tables) for hook in table.values()]
        # In some steps, gossip's own hooks read the gradients.
        hooks = [hook for hook in hooks if not _is_own_hook(hook)]
        if hooks != self._hooks:
            self._hooks = hooks
            self._rule = _find_rule(self._trainer, self._loss, self._models, hooks)
        return self._rule


def _is_own_hook(hook: object) -> bool:
    function = getattr(hook, "func", None)
    return getattr(function, "__module__", "") == "hf_decentral.sync.gossip.decisions"


def _find_rule(
    trainer: PluginTrainer, loss: TrainerLoss, models: nn.Module, hooks: list[object]
) -> PaddingRule:
    rule = PaddingRule(has_pairs=loss.has_pairs)
    layers = unwrap_to_head(trainer.model)
    config: Any = getattr(layers[-1], "config", None)
    if loss.rule.limits.reduction is LossReduction.INDIVISIBLE or getattr(
        config, "is_encoder_decoder", False
    ):
        return rule
    if obstacle := _find_obstacle(trainer, loss, models, hooks):
        return rule._replace(obstacle=obstacle if trainer._train_batch_size > 1 else "")
    is_classifier = any(
        kind.__name__.endswith("ForSequenceClassification") for kind in type(layers[-1]).__mro__
    )
    pad_id = getattr(config, "pad_token_id", None) if is_classifier else None
    if is_classifier and pad_id is None:  # a decoder then takes only one sample at a time
        return rule
    return rule._replace(
        can_trim=True,
        can_mix=_can_mix_micro_batches(trainer, layers),
        is_classifier=is_classifier,
        pad_id=pad_id,
        multiple=getattr(trainer.data_collator, "pad_to_multiple_of", None) or 1,
    )


def _find_obstacle(trainer: PluginTrainer, loss: TrainerLoss, models: nn.Module, hooks: list[object]) -> str:
    """Return why a sample's loss may depend on its padding, or an empty string."""
    if compiles_each_shape(trainer.accelerator, [models]):
        return "torch.compile or this device would compile each new shape"
    if trainer.args.neftune_noise_alpha:
        return "NEFTune scales its noise by the padded length"
    for kind in _ROPES_BY_LENGTH:
        if any(kind in str(vars(layer).get("rope_type")) for layer in models.modules()):
            return f"the rope_type {kind} depends on the padded length"
    if getattr(trainer, "ignores_padding", False) is True:
        return ""
    custom = (
        next(filter(None, _name_custom_parts(models, hooks)), "")
        if loss.is_known
        else "a custom loss or model"
    )
    return custom and f"{custom} may read it. {_DECLARE}"


def _name_custom_parts(models: nn.Module, hooks: list[object]) -> Iterator[str]:
    yield find_custom_layer(models)
    for layer in models.modules():
        if type(layer).__module__.startswith("torch.") and not isinstance(layer, _BY_POSITION):
            yield f"the layer {type(layer).__name__}"
        attention = getattr(vars(layer).get("config"), "_attn_implementation", None)
        if attention and not attention.startswith(_ATTENTIONS):
            yield f"the attention {attention}"
    if not all(is_defined_in(hook, LIBRARIES) for hook in hooks):
        yield "a gradient hook or a global hook"


def _can_mix_micro_batches(trainer: PluginTrainer, layers: list[nn.Module]) -> bool:
    plugin = trainer.plugin
    has_one_count = (
        trainer.args.average_tokens_across_devices
        or plugin.settings.same_batch
        or plugin.settings.has_one_worker(plugin.processes)
    )
    # A soft prompt adds tokens to each sample, so a pass with more samples could need more memory.
    configs = [config for layer in layers for config in getattr(layer, "peft_config", {}).values()]
    return (
        has_one_count
        and not any(config.is_prompt_learning for config in configs)
        and getattr(trainer, "balance_count_labels", None) is None
        and samples.can_separate_metrics(trainer)
    )
