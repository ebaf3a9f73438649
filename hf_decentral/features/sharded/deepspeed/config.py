"""Check and change a DeepSpeed config, so that ZeRO stays inside a node and keeps the run's optimizer."""

from __future__ import annotations

from typing import Any

from hf_decentral.errors import LaunchError
from hf_decentral.job.config.settings import Settings
from hf_decentral.sync.codecs.gradients.formats import is_quantized
from hf_decentral.utils import combinations
from hf_decentral.utils.log import warn_once

Config = dict[str, Any]
ZERO = "zero_optimization"
REPLACED_OPTIMIZER = "replaced_optimizer"
"""The key under which a config keeps the type of its dropped ``optimizer`` section. DeepSpeed ignores it."""
_GATHERS_ON_SAVE = "stage3_gather_16bit_weights_on_model_save"
# DeepSpeed also takes these names for it, but only one of the three.
_GATHER_ALIASES = ("gather_16bit_weights_on_model_save", "stage3_gather_fp16_weights_on_model_save")
_OFFLOAD_ALIASES = {"cpu_offload": "offload_optimizer", "cpu_offload_param": "offload_param"}
_USE_STOCK = "for stock DeepSpeed, write `decentral_topology: allreduce` and `decentral_averaging: plain`"

# These group the world's ranks, and spare traffic between nodes that no longer exists.
_DROPPED = (
    "zero_hpz_partition_size",
    "zero_quantized_weights",
    "zero_quantized_nontrainable_weights",
    "zero_quantized_gradients",
    "mics_shard_size",
    "mics_hierarchical_params_gather",
)
_OWN_GROUPS = "other parallelism, elasticity, the hybrid engine, DeepCompile or pipelined loading"
_OWN_STEP = "zenflow, reflow or super_offload"
_REFUSED = {
    "tensor_parallel.autotp_size": _OWN_GROUPS,
    "sequence_parallel_size": _OWN_GROUPS,
    "expert_parallel.enabled": _OWN_GROUPS,
    "elasticity.enabled": _OWN_GROUPS,
    "hybrid_engine.enabled": _OWN_GROUPS,
    "compile.deepcompile": _OWN_GROUPS,
    "checkpoint.load_universal": "universal checkpoints",
    f"{ZERO}.pipeline_loading_checkpoint": _OWN_GROUPS,
    f"{ZERO}.zenflow": _OWN_STEP,
    f"{ZERO}.reflow": _OWN_STEP,
    f"{ZERO}.offload_optimizer.super_offload": _OWN_STEP,
}


def make_zero_refusal(row: str, given: str) -> LaunchError:
    """Return the error for a row of ZeRO's refusals, with the way back to stock DeepSpeed."""
    reason, advice, _ = combinations.REFUSED[combinations.ZERO][row]
    refusal = LaunchError(given, reason, f"{advice}; {_USE_STOCK}")
    refusal.obstacle = f"ZeRO with {row}"
    return refusal


def resolve_aliases(config: Config) -> Config:
    """Return a copy of a config for reading, in which entries with older names also have today's."""
    zero = config.get(ZERO) or {}
    offloads = {new: {"device": "cpu"} for old, new in _OFFLOAD_ALIASES.items() if zero.get(old)}
    return {"bf16": config.get("bfloat16", {})} | config | {ZERO: offloads | zero}


def _read_entry(config: Config, path: str) -> Any:
    entry: Any = resolve_aliases(config)
    for key in path.split("."):
        entry = entry.get(key) if isinstance(entry, dict) else None
    return entry


def _is_turned_on(value: Any) -> bool:
    """Return whether an entry is true, a section, or a size above 1."""
    return value is True or isinstance(value, dict) or (isinstance(value, int) and value > 1)


def check_config(config: Config) -> None:
    """Refuse a config whose weights the nodes cannot exchange."""
    if (stage := _read_entry(config, f"{ZERO}.stage") or 0) not in (1, 2, 3):
        raise make_zero_refusal("stage 0", f"DeepSpeed was given ZeRO stage {stage}")
    for path, row in _REFUSED.items():
        if _is_turned_on(value := _read_entry(config, path)):
            raise make_zero_refusal(row, f"DeepSpeed's config has {path}: {value}")
    for section in ("offload_optimizer", "offload_param"):
        if _read_entry(config, f"{ZERO}.{section}.device") == "nvme":
            raise make_zero_refusal("NVMe offload", f"DeepSpeed's {section} has the device nvme")
    if (ratio := _read_entry(config, f"{ZERO}.offload_optimizer.ratio")) not in (None, 1):
        raise make_zero_refusal("partial offload", f"DeepSpeed's offload_optimizer has the ratio {ratio}")
    has_wide_gradients = _read_entry(config, "data_types.grad_accum_dtype") == "fp32"
    if stage == 1 and has_wide_gradients and _read_entry(config, "bf16.enabled") is True:
        raise make_zero_refusal(
            "stage 1 with bf16 and fp32 gradients",
            "DeepSpeed's config has stage 1 with bf16 and grad_accum_dtype fp32",
        )
    check_optimizer_name(str(_read_entry(config, "optimizer.type")))


def check_optimizer_name(name: str) -> None:
    """Refuse Muon, which needs unsharded matrices."""
    if "muon" in name.lower():
        raise make_zero_refusal("Muon", f"DeepSpeed was given the optimizer {name}")


def check_settings(settings: Settings) -> None:
    """Refuse settings that need unsharded parameters or their gradients."""
    strategy = settings.strategy
    if strategy.switch_step is not None or settings.cluster or settings.write_cluster:
        raise make_zero_refusal("a changing topology", f"DeepSpeed was given topology={settings.topology!r}")
    if strategy.uses_gossip:
        from hf_decentral.sync.gossip.averaging import build, rules  # only gossip loads them

        method, named_rules = rules.parse_per_parameter_rules(settings.averaging)
        if named_rules or build(method).gradient is not None:
            given = f"DeepSpeed was given averaging={settings.averaging!r}"
            raise make_zero_refusal("averaging by name, or of gradients", given)
    elif not is_quantized(settings.averaging):
        raise make_zero_refusal(
            "All-Reduce in bf16", f"DeepSpeed was given All-Reduce with averaging={settings.averaging!r}"
        )


def fit_config_to_node(config: Config) -> Config:
    """Return a copy of a config without the entries that count the processes of all nodes."""
    zero = dict(config.get(ZERO, {}))
    if dropped := [key for key in _DROPPED if _is_turned_on(zero.pop(key, None))]:
        warn_once(f"DeepSpeed's {', '.join(dropped)} is not used, since ZeRO stays inside each node.")
    if zero.get("stage") == 3:
        zero = {key: value for key, value in zero.items() if key not in _GATHER_ALIASES}
        zero[_GATHERS_ON_SAVE] = True  # every checkpoint has a full model
    config = {"train_micro_batch_size_per_gpu": 1} | config  # DeepSpeed needs a size, but loads no data here
    return {key: value for key, value in config.items() if key != "train_batch_size"} | {ZERO: zero}


def avoid_device_waits(config: Config, micro_batches: int) -> None:
    """Edit a config so that DeepSpeed does not wait for all of a GPU's streams, and so for the network."""
    timer = config.setdefault("timers", {}).setdefault("throughput", {})
    if timer.setdefault("synchronized", False) and timer.get("enabled", True):
        warn_once(
            "With timers.throughput.synchronized, DeepSpeed waits for the traffic between nodes before each "
            "pass. Remove that entry from its config to overlap the traffic with compute."
        )
    # The wait follows each backward pass. After a step's last one, there is nothing left to overlap.
    elif config[ZERO].get("overlap_comm") and config[ZERO].get("stage") != 3 and micro_batches > 1:
        config[ZERO]["overlap_comm"] = False
        warn_once(
            "DeepSpeed's overlap_comm is not used, since it makes each backward pass wait for the traffic "
            "between nodes. To keep it on a fast network, set timers.throughput.synchronized to true."
        )


def is_optimizer_offloaded(config: Config) -> bool:
    """Return whether the master weights and the optimizer are in the host's memory."""
    return _read_entry(config, f"{ZERO}.offload_optimizer.device") not in (None, "none")


def keep_optimizer(config: Config, name: str) -> None:
    """Edit a config so that DeepSpeed keeps the script's optimizer, ``name``, and builds no other."""
    check_optimizer_name(name)
    config["zero_force_ds_cpu_optimizer"] = False
    if block := config.pop("optimizer", None):
        config[REPLACED_OPTIMIZER] = str(block.get("type"))
        warn_once(
            f"The optimizer {block.get('type')} in DeepSpeed's config is not used: {name} takes its place, "
            "with the script's hyperparameters and weight decay groups."
        )


def warn_if_optimizer_is_replaced(config: Config, name: str) -> None:
    """Warn if DeepSpeed will train with an optimizer of its own in place of the one of this name."""
    is_offloaded = is_optimizer_offloaded(config)
    if "optimizer" in config or (is_offloaded and config.get("zero_force_ds_cpu_optimizer", True)):
        warn_once(
            f"--optim {name} is not used: DeepSpeed builds its own optimizer. Remove the section "
            '"optimizer" from its config, and add `"zero_force_ds_cpu_optimizer": false`.'
        )
