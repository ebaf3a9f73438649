"""``TrainingArguments`` extended by the settings of decentralized training.

``--optim`` accepts every optimizer of transformers, and those of this package.
"""

from __future__ import annotations

import ast
import logging
from dataclasses import dataclass
from functools import partial
from typing import Any, ClassVar

from transformers import Seq2SeqTrainingArguments, TrainingArguments
from transformers.training_args import OptimizerNames

from hf_decentral.errors import SettingsError, unknown_name_error
from hf_decentral.job.config.options import option
from hf_decentral.job.config.settings import SettingFlags, Settings, get_settings_from_flags
from hf_decentral.job.config.sources import default_to_all_reduce, default_to_auto_topology, resolve_settings
from hf_decentral.optimizers import (
    ACCUM_WARMUP,
    ACCUMADAM_NAMES,
    DECOUPLED,
    STEP_SCALE,
    choose_horizon,
    choose_warmup,
    table,
)
from hf_decentral.plugin.backend_choice import prepare_for_loading
from hf_decentral.plugin.devices import should_use_cpu
from hf_decentral.plugin.plugin import DecentralizedPlugin
from hf_decentral.utils.log import warn_once

STOCK = tuple(name.value for name in OptimizerNames)
_OPTIM_HELP = (
    "Optimizer: any name of transformers, or accumadam, accumadamw, dadam, dadamw, dsgd, dmuon. With a "
    "topology, each of them averages with neighbours."
)
logger = logging.getLogger(__name__)


@dataclass(repr=False)
class DecentralizedArguments(SettingFlags):
    """The arguments that this package adds to ``TrainingArguments``; ``--help`` explains each.

    Settings that are not given come from the environment (``DECENTRAL_TOPOLOGY`` ...), the file named by
    ``DECENTRAL_CONFIG``, or the file of ``accelerate launch``. Without a topology, an optimizer of
    transformers uses All-Reduce, and one of this package gossips on ``aer``.
    """

    default_horizon: ClassVar[str | None] = None  # a subclass whose betas are not Adam's names their unit

    optim: str = option(_OPTIM_HELP, TrainingArguments.default_optim)
    embedding_scale: float | None = option(
        "Learning rate of the embeddings as a multiple of --learning_rate; in short runs with gossip try the "
        "number of workers."
    )
    # None by default, but typed as bool, so that the flag needs no value.
    save_workers: bool = option(
        "Whether checkpoints hold each worker's weights, optimizer and random state besides the consensus, "
        "so that training resumes bit for bit. By default they do, except with --save_only_model."
    )
    # The parser adds this flag only for a default of True.
    no_save_workers: bool = option("The same as --save_workers false.", False, kw_only=True)
    log_consensus: bool = option(
        "Whether to log an estimate of the consensus distance.",
        True,
    )

    def __post_init__(self) -> None:
        if self.no_save_workers:
            self.save_workers = False
        set_optim_from_algorithm(self)
        name = parse_optimizer_name(self.optim)
        resolve_training_settings(self)  # reject conflicting settings early
        if not getattr(self, "use_cpu", False):
            self.use_cpu = should_use_cpu(getattr(self, "ddp_backend", None))
        ours = is_our_optimizer(name)
        # Transformers would refuse a name that it does not know.
        self.optim = "adamw_torch" if ours else name
        super().__post_init__()  # TrainingArguments comes next in the classes below
        if ours:
            self.optim = name
        prepare_for_loading(self, resolve_training_settings(self))

    def __repr__(self) -> str:
        return str(self)  # its __str__ hides Hub tokens

    def set_optimizer(self, name: Any = "adamw_torch", **others: Any) -> Any:
        """Set the optimizer and its hyperparameters; also accepts this package's optimizer names."""
        name = parse_optimizer_name(name)
        super().set_optimizer("adamw_torch" if is_our_optimizer(name) else name, **others)
        if is_our_optimizer(name):
            self.optim = name
        return self


@dataclass(repr=False)
class DecentralizedTrainingArguments(DecentralizedArguments, TrainingArguments):  # type: ignore[misc]
    """``transformers.TrainingArguments`` with a keyword argument for every setting.

    The settings are listed in docs/reference/settings.md. It also takes ``embedding_scale``, ``save_workers``
    and ``log_consensus``. ``optim`` also accepts this package's optimizers, such as ``"accumadamw"``.
    """


@dataclass(repr=False)
class DecentralizedSeq2SeqTrainingArguments(  # type: ignore[misc]
    Seq2SeqTrainingArguments, DecentralizedTrainingArguments
):
    """``transformers.Seq2SeqTrainingArguments`` with what :class:`DecentralizedTrainingArguments` adds.

    Like the stock class, it is a child of the plain arguments, and its own methods come before theirs.
    """

    # The stock dataclass comes first and has its own copy of these two: a closed list of optimizers, and a
    # representation that shows Hub tokens.
    optim: str = option(_OPTIM_HELP, TrainingArguments.default_optim)
    __repr__ = DecentralizedArguments.__repr__


def _get_optimizer_name(optim: Any) -> str:
    return str(getattr(optim, "value", optim))  # transformers may hold a member of its enumeration


def set_optim_from_algorithm(args: Any) -> None:
    """Replace the default ``--optim`` by the optimizer that ``--algorithm`` implies, and warn of it."""
    run = resolve_settings(get_settings_from_flags(args))
    algorithm = run.build_algorithm()
    if algorithm is None or _get_optimizer_name(args.optim) != str(TrainingArguments.default_optim):
        return
    name = algorithm.optimizer
    message = (
        f"algorithm={run.algorithm} trains with --optim {name}; any name but {args.optim} overrides that."
    )
    changed = format_changed_adam_flags(args)
    if changed and "betas" not in table.get_optimizer_argument_names(name):
        message += f" It ignores {changed}; the algorithm's own are arguments of --averaging."
    warn_once(message)
    args.optim = args._adopted_optim = name


def format_changed_adam_flags(args: Any) -> str:
    """Return those of Adam's flags that do not have their default values."""
    adam = ("adam_beta1", "adam_beta2", "adam_epsilon")
    return ", ".join(f"--{flag}" for flag in adam if getattr(args, flag) != getattr(TrainingArguments, flag))


def was_default_optimizer_replaced(args: Any) -> bool:
    """Return whether ``--algorithm`` replaced the default AdamW by an optimizer with incompatible state."""
    name = _get_optimizer_name(args.optim)
    return name == getattr(
        args, "_adopted_optim", None
    ) and "amsgrad" not in table.get_optimizer_argument_names(name)


def revert_to_default_optimizer(args: Any) -> None:
    """Switch ``--optim`` back to the default AdamW, to resume a checkpoint that holds AdamW's state.

    This is for checkpoints of release c773a21, which used AdamW whatever ``--algorithm`` was.
    """
    warn_once(
        f"The checkpoint holds the state of AdamW, which replaces --optim {_get_optimizer_name(args.optim)}."
    )
    args.optim = OptimizerNames(TrainingArguments.default_optim)


def parse_optimizer_name(optim: Any) -> str:
    """Return an optimizer's name in lower case; raise if it is unknown."""
    name = _get_optimizer_name(optim).lower()
    if name not in STOCK and name not in table.names():
        raise unknown_name_error("optimizer --optim", optim, {*STOCK, *table.names()})
    return name


def is_our_optimizer(optim: Any) -> bool:
    """Return whether an optimizer comes from this package (``dsgd``) and not from transformers (``sgd``)."""
    return _get_optimizer_name(optim) not in STOCK


def get_optimizer_cls_and_kwargs(args: TrainingArguments) -> tuple[Any, dict[str, Any]]:
    """Return the class and constructor arguments of the hf_decentral optimizer that ``--optim`` names.

    Values in ``--optim_args`` override the other training arguments, but not the Trainer's decay groups.
    """
    name = parse_optimizer_name(args.optim)
    run = resolve_training_settings(args)
    row = table.get_optimizer_entry(name)
    known = table.get_optimizer_argument_names(name)
    values: dict[str, Any] = {"lr": args.learning_rate, "weight_decay": args.weight_decay}
    adam = {"betas": (args.adam_beta1, args.adam_beta2), "eps": args.adam_epsilon}
    steps = getattr(args, "_declared_steps", args.max_steps)  # only train() can turn epochs into steps
    given = _parse_optim_args(args.optim_args)
    papers_horizon = getattr(args, "default_horizon", None)  # the scripts of `reproduce` have one
    has_custom_window = run.has_custom_window or "accum" in given
    if not row.factory_taking_whole_model:
        values |= {**adam, DECOUPLED: True}  # the Trainer's weight_decay is AdamW's
        # These explicit settings were made for the usual window.
        is_chosen_here = not papers_horizon and given.keys().isdisjoint(("horizon", ACCUM_WARMUP, STEP_SCALE))
        workers = getattr(args, "_gossiping_workers", 1) if is_chosen_here else 1
        values |= run.choose_window(
            papers_horizon or choose_horizon(steps, has_custom_window), workers, steps
        )
    values = {setting: value for setting, value in values.items() if setting in known}
    values |= given
    kind = row.make
    warmup = 0
    if name == "accumadam" and values.pop(DECOUPLED, True):
        from hf_decentral.optimizers.accum_adam import TrainerAccumAdam

        kind = TrainerAccumAdam
        if values["horizon"] != "windows" and not (papers_horizon or has_custom_window):
            warmup = choose_warmup(values["accum"], steps, getattr(args, "_fine_tuning_batch", 0))
        warmup = values.pop(ACCUM_WARMUP, warmup)
    table.check_settings(name, values)
    if warmup:
        values[ACCUM_WARMUP] = warmup

    def build_from_model(model: Any, **settings: Any) -> Any:
        optimizer = table.build(name, model, **settings)
        for group in optimizer.param_groups:
            if "betas" in group:  # Muon leaves this one to AdamW
                group.update(adam)
        return optimizer

    # The Trainer treats this as a factory, and calls it with the model.
    return partial(partial, build_from_model) if row.factory_taking_whole_model else kind, values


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
    run = resolve_settings(get_settings_from_flags(args))
    if _get_optimizer_name(args.optim) in ACCUMADAM_NAMES:
        return default_to_auto_topology(run)
    return run if is_our_optimizer(args.optim) else default_to_all_reduce(run)


def make_plugin(args: TrainingArguments) -> DecentralizedPlugin:
    """Return a ``DecentralizedPlugin`` for these training arguments, not yet attached to an Accelerator."""
    plugin = DecentralizedPlugin(**get_settings_from_flags(args))
    plugin.settings = resolve_training_settings(args)
    return plugin


def warn_of_all_reduce_or_fsdp_fallback(plugin: DecentralizedPlugin, args: TrainingArguments) -> None:
    """Warn on rank 0 if the run falls back to All-Reduce, or if FSDP will save no model file."""
    named = plugin.settings.is_explicitly_set("topology") or plugin.averaging != Settings.averaging
    if not plugin.gossips and not named and plugin.workers > 1 and args.process_index == 0:
        logger.warning(
            "no topology was given, so --optim %s uses All-Reduce; with --topology aer the workers "
            "average with neighbours",
            _get_optimizer_name(args.optim),
        )
    if plugin.axis is not None and not plugin.stock_files.has_model_file and args.process_index == 0:
        logger.warning(
            "with fsdp_state_dict_type SHARDED_STATE_DICT, save_model() writes no weights, and checkpoints "
            "have no model.safetensors; FULL_STATE_DICT writes them. To get a model from a checkpoint, copy "
            "the files of all nodes into one folder, and run `accelerate merge-weights`"
        )
