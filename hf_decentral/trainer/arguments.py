"""``TrainingArguments`` extended by the settings of decentralized training.

``--optim`` accepts every optimizer of transformers, and those of this package.
"""

from __future__ import annotations

import ast
import logging
import os
import sys
from dataclasses import dataclass
from functools import partial, wraps
from typing import Any

from accelerate.utils import parse_flag_from_env
from transformers import Seq2SeqTrainingArguments, TrainingArguments
from transformers.training_args import OptimizerNames

from hf_decentral import features
from hf_decentral.errors import SettingsError, unknown_name_error
from hf_decentral.hook.marker import is_script_patched
from hf_decentral.job.config.options import option
from hf_decentral.job.config.settings import SettingFlags, Settings, get_settings_from_flags
from hf_decentral.job.config.sources import (
    default_to_all_reduce,
    default_to_auto_topology,
    read_optim_setting,
    resolve_settings,
)
from hf_decentral.job.config.strategy import GOSSIP
from hf_decentral.optimizers import (
    ACCUM_WARMUP,
    ACCUMADAM_NAMES,
    DECOUPLED,
    PAPERS_RULE,
    choose_warmup,
    table,
)
from hf_decentral.plugin.devices import should_use_cpu
from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.utils.log import print_notice_once, warn_once

STOCK_OPTIMIZERS = tuple(name.value for name in OptimizerNames)
_OPTIM_HELP = (
    "Optimizer: any name of transformers, or accumadam, accumadamw, dadam, dadamw, dsgd, dmuon. With a "
    "topology, each of them averages with neighbours."
)
# These names stand for torch's Adam or AdamW. Those with 8-bit or paged states are chosen to save memory.
_ADAM_NAMES = ("adamw_torch", "adamw_torch_fused", "adam", "adamw", "dadam", "dadamw")
logger = logging.getLogger(__name__)


@dataclass(repr=False)
class DecentralizedArguments(SettingFlags):
    """The arguments that this package adds to ``TrainingArguments``; ``--help`` explains each.

    Settings that are not given come from the environment (``DECENTRAL_TOPOLOGY`` ...), the file named by
    ``DECENTRAL_CONFIG``, or the file of ``accelerate launch``. Without a topology, an optimizer of
    transformers uses All-Reduce, and one of this package gossips on ``aer``. On several machines,
    AccumAdam takes ``topology="auto"``.
    """

    optim: str = option(_OPTIM_HELP, TrainingArguments.default_optim)
    embedding_scale: float | None = option(
        "Learning rate of the embeddings as a multiple of --learning_rate; in short runs with gossip try the "
        "number of workers."
    )
    # The default is None, but the type is bool, so that HfArgumentParser accepts a bare --save_workers.
    save_workers: bool = option(
        "Whether checkpoints hold each worker's weights, optimizer and random state besides the consensus, "
        "so that training resumes bit for bit. By default they do, except with --save_only_model."
    )
    # HfArgumentParser would add this flag itself only if save_workers were True by default.
    no_save_workers: bool = option("The same as --save_workers false.", False, kw_only=True)
    log_consensus: bool = option(
        "Whether to log an estimate of the consensus distance.",
        True,
    )

    def __post_init__(self) -> None:
        if self.no_save_workers:
            self.save_workers = False
        set_optim_from_settings(self)
        name = parse_optimizer_name(self.optim)
        self.optim = name
        resolve_training_settings(self)  # This call rejects conflicting settings early.
        if not getattr(self, "use_cpu", False):
            self.use_cpu = should_use_cpu(getattr(self, "ddp_backend", None))

        # super().__post_init__() is that of TrainingArguments, which refuses this package's optimizer names.
        # So it is shown a stock name.
        is_ours = is_our_optimizer(name)
        if is_ours:
            self.optim = "adamw_torch"
        super().__post_init__()
        if is_ours:
            self.optim = name

        settings = resolve_training_settings(self)
        uses_fsdp = getattr(self, "fsdp", None) or parse_flag_from_env("ACCELERATE_USE_FSDP")
        if uses_fsdp or getattr(self, "deepspeed_plugin", None):
            features.check_nodes_before_model_loads(self, settings)

    def __repr__(self) -> str:
        return str(self)  # TrainingArguments.__str__ hides Hub tokens.

    def set_optimizer(self, name: Any = "adamw_torch", **others: Any) -> Any:
        """Set the optimizer and its hyperparameters; also accepts this package's optimizer names."""
        name = parse_optimizer_name(name)
        super().set_optimizer("adamw_torch" if is_our_optimizer(name) else name, **others)
        if is_our_optimizer(name):
            self.optim = name
        return self


def _accept_method_keyword[C: type[Any]](arguments_class: C) -> C:
    """Let a constructor take ``method``. As a field, it would collide with a script's field of that name."""
    init = arguments_class.__init__

    @wraps(init)
    def init_with_method(self: Any, *args: Any, method: str | None = None, **kwargs: Any) -> None:
        if method is not None:
            kwargs["decentral_method"] = method
        init(self, *args, **kwargs)

    arguments_class.__init__ = init_with_method
    return arguments_class


@_accept_method_keyword
@dataclass(repr=False)
class DecentralizedTrainingArguments(DecentralizedArguments, TrainingArguments):  # type: ignore[misc]
    """``transformers.TrainingArguments`` with a keyword argument for every setting.

    The settings are listed in docs/reference/settings.md. It also takes ``embedding_scale``, ``save_workers``
    and ``log_consensus``. ``optim`` also accepts this package's optimizers, such as ``"accumadamw"``.
    The keyword ``method`` sets the field ``decentral_method``, which is the keyword in a dataclass that
    inherits from this one.
    """


@_accept_method_keyword
@dataclass(repr=False)
class DecentralizedSeq2SeqTrainingArguments(  # type: ignore[misc]
    Seq2SeqTrainingArguments, DecentralizedTrainingArguments
):
    """``transformers.Seq2SeqTrainingArguments`` with what :class:`DecentralizedTrainingArguments` adds.

    Like the stock class, it is a child of the plain arguments, and its own methods come before theirs.
    """

    # optim and __repr__ are repeated, since those of the stock base class would win: its optim allows only
    # stock optimizers, and its __repr__ shows Hub tokens.
    optim: str = option(_OPTIM_HELP, TrainingArguments.default_optim)
    __repr__ = DecentralizedArguments.__repr__


def _optim_to_string(optim: Any) -> str:
    return str(getattr(optim, "value", optim))  # Transformers may store an OptimizerNames member.


def apply_launch_optim(args: Any, optim: str, is_flag: bool) -> None:
    """Give training arguments the optimizer that the launch names.

    Args:
        is_flag: whether ``--optim`` names it. If a file or a variable names AccumAdam, which may serve many
            scripts, that replaces only Adam and AdamW.
    """
    if optim.lower() not in ACCUMADAM_NAMES:
        args.optim = optim
        return
    args._requested_accumadam = optim.lower()  # get_requested_accumadam() reads this mark.
    script_optim = parse_optimizer_name(args.optim)
    is_adam = script_optim in _ADAM_NAMES
    if is_adam and is_our_optimizer(script_optim):
        optim_args = _parse_optim_args(args.optim_args)
        is_adam = not (optim_args.get("amsgrad") or optim_args.get("maximize"))
    if is_flag or is_adam:
        args.optim = optim


def get_requested_accumadam(args: Any) -> str | None:
    """Return the name of AccumAdam if the script or its launch asks for it, whichever optimizer is built."""
    name = _optim_to_string(args.optim)
    return name if name in ACCUMADAM_NAMES else getattr(args, "_requested_accumadam", None)


def set_optim_from_settings(args: Any) -> None:
    """Give training arguments the optimizer that ``method`` or ``algorithm`` implies."""
    explicit = get_settings_from_flags(args)
    settings = resolve_settings(explicit)
    # A patched script has been given the launch's optimizer, which the launcher's --optim may override.
    if settings.method == GOSSIP and not is_script_patched():
        optim = read_optim_setting(sys.argv, explicit)
        if optim:
            apply_launch_optim(args, optim, is_flag=False)

    # The optimizer that --algorithm implies replaces only the default one.
    algorithm = settings.build_algorithm()
    if algorithm is None or _optim_to_string(args.optim) != str(TrainingArguments.default_optim):
        return

    name = algorithm.optimizer
    message = (
        f"algorithm={settings.algorithm} trains with --optim {name}; "
        f"any name but {args.optim} overrides that."
    )
    changed = format_changed_adam_flags(args)
    if changed and "betas" not in table.get_optimizer_argument_names(name):
        message += f" It ignores {changed}; the algorithm's own are arguments of --averaging."
    if os.environ.get("LOCAL_RANK", "0") in ("0", "-1"):
        print_notice_once(message)
    args.optim = name
    args._adopted_optim = name  # was_default_optimizer_replaced() reads this mark.


def format_changed_adam_flags(args: Any) -> str:
    """Return those of Adam's flags that do not have their default values."""
    flags = ("adam_beta1", "adam_beta2", "adam_epsilon")
    changed = [flag for flag in flags if getattr(args, flag) != getattr(TrainingArguments, flag)]
    return ", ".join(f"--{flag}" for flag in changed)


def was_default_optimizer_replaced(args: Any) -> bool:
    """Return whether ``--algorithm`` replaced the default AdamW by an optimizer with incompatible state."""
    name = _optim_to_string(args.optim)
    if name != getattr(args, "_adopted_optim", None):
        return False
    # Only the variants of torch's Adam take amsgrad, and they can load AdamW's state.
    return "amsgrad" not in table.get_optimizer_argument_names(name)


def revert_to_default_optimizer(args: Any) -> None:
    """Switch ``--optim`` back to the default AdamW, to resume a checkpoint that holds AdamW's state.

    This is for checkpoints of release c773a21, which used AdamW whatever ``--algorithm`` was.
    """
    warn_once(
        f"The checkpoint holds the state of AdamW, which replaces --optim {_optim_to_string(args.optim)}."
    )
    args.optim = OptimizerNames(TrainingArguments.default_optim)


def parse_optimizer_name(optim: Any) -> str:
    """Return an optimizer's name in lower case; raise if it is unknown."""
    name = _optim_to_string(optim).lower()
    if name not in STOCK_OPTIMIZERS and name not in table.names():
        raise unknown_name_error("optimizer --optim", optim, {*STOCK_OPTIMIZERS, *table.names()})
    return name


def is_our_optimizer(optim: Any) -> bool:
    """Return whether an optimizer comes from this package (``dsgd``) and not from transformers (``sgd``)."""
    return _optim_to_string(optim) not in STOCK_OPTIMIZERS


def get_optimizer_cls_and_kwargs(args: TrainingArguments) -> tuple[Any, dict[str, Any]]:
    """Return the class and constructor arguments of the hf_decentral optimizer that ``--optim`` names.

    Values in ``--optim_args`` override the other training arguments, but not the Trainer's decay groups.
    """
    name = parse_optimizer_name(args.optim)
    entry = table.get_optimizer_entry(name)
    accepted_names = table.get_optimizer_argument_names(name)
    adam_kwargs = {"betas": (args.adam_beta1, args.adam_beta2), "eps": args.adam_epsilon}

    kwargs: dict[str, Any] = {"lr": args.learning_rate, "weight_decay": args.weight_decay}
    if not entry.factory_taking_whole_model:
        kwargs |= adam_kwargs
    kwargs = {key: value for key, value in kwargs.items() if key in accepted_names}
    kwargs |= _choose_further_arguments(args, name)

    optimizer_class = entry.make
    warmup = 0
    if name == "accumadam" and kwargs.pop(DECOUPLED):
        from hf_decentral.optimizers.accum_adam import TrainerAccumAdam

        optimizer_class = TrainerAccumAdam
        warmup = kwargs.pop(ACCUM_WARMUP, 0)
    table.check_settings(name, kwargs)
    if warmup:
        kwargs[ACCUM_WARMUP] = warmup

    if entry.factory_taking_whole_model:
        # The Trainer calls an optimizer factory twice: without arguments, and then the result with the model.
        # The outer partial absorbs the first call.
        return partial(partial, partial(_build_optimizer_from_model, name, adam_kwargs)), kwargs
    return optimizer_class, kwargs


def _choose_further_arguments(args: TrainingArguments, name: str) -> dict[str, Any]:
    """Return the values of ``--optim_args``, and this run's defaults for the optimizer ``name``.

    ``train()`` sets the run's length, workers and batch on ``args`` while it builds the optimizer.
    """
    from hf_decentral.plugin.optimizer import choose_optimizer_defaults  # It imports AccumAdam.

    settings = resolve_training_settings(args)
    optim_args = _parse_optim_args(args.optim_args)
    steps = getattr(args, "_declared_steps", args.max_steps)
    workers = getattr(args, "_gossiping_workers", 1)
    kwargs = choose_optimizer_defaults(name, settings, optim_args, workers, steps) | optim_args

    has_default_window = not settings.is_accum_set_by_user and "accum" not in optim_args
    if name == "accumadam" and kwargs[DECOUPLED] and kwargs["horizon"] != "windows" and has_default_window:
        batch = getattr(args, "_fine_tuning_batch", 0)
        kwargs.setdefault(ACCUM_WARMUP, choose_warmup(kwargs["accum"], steps, batch))
    return kwargs


def choose_window(args: TrainingArguments) -> dict[str, Any]:
    """Return what the Trainer's own AccumAdam would have in its param groups, besides Adam's entries."""
    kwargs = _choose_further_arguments(args, str(get_requested_accumadam(args)))
    return {key: kwargs[key] for key in (*table.WINDOW, *PAPERS_RULE) if kwargs.get(key)}


def _build_optimizer_from_model(name: str, adam_kwargs: dict[str, Any], /, model: Any, **kwargs: Any) -> Any:
    """Build an optimizer that groups the model's parameters itself, as Muon does."""
    optimizer = table.build(name, model, **kwargs)
    for group in optimizer.param_groups:
        if "betas" in group:  # Muon trains this group with AdamW.
            group.update(adam_kwargs)
    return optimizer


def is_in_optim_args(args: TrainingArguments, name: str) -> bool:
    """Return whether ``--optim_args`` gives this value to one of our optimizers."""
    return is_our_optimizer(args.optim) and name in _parse_optim_args(args.optim_args)


def _parse_optim_args(text: str | None) -> dict[str, Any]:
    """Parse a string such as ``"momentum=0.9,nesterov=True"`` into a dict."""
    values: dict[str, Any] = {}
    for part in filter(str.strip, (text or "").split(",")):
        name, equals, value = map(str.strip, part.partition("="))
        if not equals or not name:
            raise SettingsError(
                f"--optim_args is {str(text)!r}",
                f"expected comma-separated NAME=VALUE pairs, but found {part!r}",
                "write for example --optim_args momentum=0.9,nesterov=True",
            )
        try:
            values[name] = ast.literal_eval(value)
        except (ValueError, SyntaxError):
            values[name] = value
    return values


def resolve_training_settings(args: TrainingArguments) -> Settings:
    """Return the hf_decentral settings for a ``TrainingArguments`` object, with where each was set."""
    settings = resolve_settings(get_settings_from_flags(args))
    keeps_papers_topology = getattr(args, "keeps_papers_topology", False) and settings.method is None
    if get_requested_accumadam(args) and not keeps_papers_topology:
        return default_to_auto_topology(settings)
    if is_our_optimizer(args.optim):
        return settings
    return default_to_all_reduce(settings)


def make_plugin(args: TrainingArguments) -> DecentralizedPlugin:
    """Return a ``DecentralizedPlugin`` for these training arguments, not yet attached to an Accelerator."""
    plugin = DecentralizedPlugin(**get_settings_from_flags(args))
    plugin.settings = resolve_training_settings(args)
    return plugin


def warn_of_all_reduce_or_fsdp_fallback(plugin: DecentralizedPlugin, args: TrainingArguments) -> None:
    """Warn on rank 0 if the run falls back to All-Reduce, or if FSDP will save no model file."""
    is_method_given = plugin.settings.is_explicitly_set("topology") or plugin.averaging != Settings.averaging
    if not plugin.gossips and not is_method_given and plugin.workers > 1 and args.process_index == 0:
        logger.warning(
            "no topology was given, so --optim %s uses All-Reduce; with --topology aer the workers "
            "average with neighbours",
            _optim_to_string(args.optim),
        )
    if plugin.axis is not None and not plugin.stock_files.has_model_file and args.process_index == 0:
        logger.warning(
            "with fsdp_state_dict_type SHARDED_STATE_DICT, save_model() writes no weights, and checkpoints "
            "have no model.safetensors; FULL_STATE_DICT writes them. To get a model from a checkpoint, copy "
            "the files of all nodes into one folder, and run `accelerate merge-weights`"
        )
