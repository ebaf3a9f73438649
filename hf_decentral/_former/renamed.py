"""Released names that have a plainer one now, in the same module or class. They stay as silent aliases."""

from __future__ import annotations

_STATE = {"load": "load_state_dict", "state": "state_dict"}

# By "module" or "module:Class", relative to ``hf_decentral``: the new name of each old one.
RENAMED: dict[str, dict[str, str]] = {
    "engine.all_reduce": {"CodedAllReduce": "QuantizedAllReduce"},
    "engine.consensus": {"unite_moments": "average_moments"},
    "engine.handle:Gossip": {
        "follow": "set_plan",
        "loading": "before_weights_load",
        "reloaded": "after_weights_load",
        "away": "suspend",
        "know": "mark_synchronized",
        "load": "load_state_dict",
        "mark": "apply_rules",
        "state": "state_dict",
        "unite": "average_parameters",
    },
    "engine.switch_handler": {"then_idle": "build_gossip_phase"},
    "optimizers.algorithms:Algorithm": {"chooses": "takes_any_topology", "how": "to_arguments"},
    "optimizers.table": {"row": "get_row"},
    "plugin.plugin:DecentralizedPlugin": {
        "apart": "find_diverged",
        "fits": "accepts_topology",
        "naming": "translate_errors",
        "resume": "restore_choice",
        "trains": "exchanges_parameters",
        "unite": "average_parameters",
    },
    "simulator.asynchronous:Asynchronous": _STATE,
    "simulator.lockstep:Simulation": _STATE,
    "simulator.pairs:Pairs": _STATE,
    "timing.cluster:Law": {"at": "quantile", "times": "scaled"},
    "timing.iteration": {"timing": "simulate_timing"},
    "timing.links:Links": {"of": "round_costs", "together": "all_reduce_costs"},
    "timing.measured:Work": {"times": "scaled"},
    "files": {"page": "make_console", "plain": "to_jsonable"},
    "trainer.arguments": {"settle": "resolve_arguments"},
    "transport.memory:Memory": {
        "behind": "run_in_background",
        "hurry": "shorten_deadline",
        "inside": "gather_shards",
    },
    "transport.processes:Processes": {
        "behind": "run_in_background",
        "hurry": "shorten_deadline",
        "inside": "gather_shards",
    },
    "transport.wire:Transport": {
        "behind": "run_in_background",
        "hurry": "shorten_deadline",
        "inside": "gather_shards",
    },
}
