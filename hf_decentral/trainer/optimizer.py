"""Give the Trainer's optimizer arguments AdamW's meaning in our optimizers, or say what differs."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from torch.optim import Adam

from hf_decentral.log import warn_once
from hf_decentral.optimizers import DECOUPLED
from hf_decentral.optimizers.accum_adam import AccumAdam, TrainerAccumAdam
from hf_decentral.trainer import arguments


def describe_optimizer(trainer: Any) -> str:
    """Return the optimizer's name for the start line, and each argument that acts otherwise than in AdamW."""
    args = trainer.args
    name = arguments.parse_optimizer_name(args.optim)
    _, values = arguments.get_optimizer_cls_and_kwargs(args)
    notes = [name]
    is_muon, changed = name.endswith("muon"), arguments.format_changed_adam_flags(args)
    if values.get("horizon") == "windows" and values["accum"] != 1:
        notes.append(f"its betas count windows of {values['accum']} steps")
    if changed and "betas" not in values:
        notes.append(f"{'its hidden matrices ignore' if is_muon else 'it ignores'} {changed}")
    if is_muon and values["weight_decay"]:
        notes.append("--weight_decay acts on all matrices and no vectors")
    if not is_muon and values["weight_decay"] != args.weight_decay:
        notes.append("--weight_decay overrides that of --optim_args")
    if name == "dsgd" and values.get("momentum") and args.weight_decay:
        notes.append("--weight_decay is an L2 penalty, which the momentum amplifies")
    if trainer.gossips and args.max_grad_norm:
        notes.append("--max_grad_norm clips each worker's own gradient")
    text = "; ".join(notes)
    is_implied = trainer.gossips and not trainer.plugin.settings.is_explicitly_set("topology")
    if is_implied and name in ("adam", "adamw", "muon"):  # the other names ask for gossip
        wanted = "add --topology allreduce --averaging auto" if is_muon else "use --optim adamw_torch"
        text += f". --optim {name} turns gossip on; for All-Reduce, {wanted}"
    return text


@contextmanager
def keep_saved_decay(optimizer: Any, folder: Path) -> Iterator[None]:
    """Load an optimizer's state in this context; keep its kind of weight decay, and warn if that differs."""
    if type(getattr(optimizer, "optimizer", optimizer)) not in (Adam, AccumAdam, TrainerAccumAdam):
        yield  # the others have only one kind
        return
    groups = [group for group in optimizer.param_groups if group.get(DECOUPLED)]
    wanted = bool(groups)
    # AccumAdam with an L2 penalty saves no such key, and FSDP would demand it or keep this run's value.
    hidden = groups if wanted and "accum" in groups[0] and not _has_sharded_decay_key(folder) else []
    for group in hidden:
        del group[DECOUPLED]
    try:
        yield
    finally:
        for group in hidden:  # still in use only if no state was loaded
            group[DECOUPLED] = True
    if any(g.get("weight_decay") and bool(g.get(DECOUPLED)) != wanted for g in optimizer.param_groups):
        kinds = ("an L2 penalty", "decoupled, as in AdamW")
        warn_once(
            f"In {folder}, weight_decay is {kinds[not wanted]}. This run keeps that; in a new run it is "
            f"{kinds[wanted]}."
        )


def _has_sharded_decay_key(folder: Path) -> bool:
    """Return whether the index of FSDP's sharded optimizer state lists the kind of weight decay."""
    return any(DECOUPLED.encode() in path.read_bytes() for path in folder.glob("optimizer_*/.metadata"))
