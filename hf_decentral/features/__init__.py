"""The table of optional features. The core imports none of them, and runs without them.

It writes ``features.NAME`` where a run needs one, which imports the feature at that moment. Each folder's
``__init__.py`` says what the feature does for a user, and where it attaches.
"""

# ruff: noqa: F401 (the imports give type checkers the names of the table)

from __future__ import annotations

from importlib.util import find_spec
from typing import TYPE_CHECKING

from hf_decentral.utils.lazy import make_lazy_getattr

if TYPE_CHECKING:
    from hf_decentral.features.auto.checkpoints import describe_conditions, keeps_choice, restore_choice
    from hf_decentral.features.auto.formats import FormatChooser
    from hf_decentral.features.auto.methods import MethodSwitch, find_compression_obstacle, stay_stock
    from hf_decentral.features.auto.topology import TopologyChooser
    from hf_decentral.features.balance.plugin import make_speed_balanced_loader
    from hf_decentral.features.balance.trainer import BalancedTrainerPatches
    from hf_decentral.features.comparison.hyperparameters import describe_loop
    from hf_decentral.features.comparison.machines import MachineComparison
    from hf_decentral.features.comparison.stored_data import check_shares_fit_together, describe_samples
    from hf_decentral.features.comparison.trainer import compare_trainers
    from hf_decentral.features.elastic.plugin import make_elastic_lifecycle
    from hf_decentral.features.elastic.trainer import ElasticTrainerPatches
    from hf_decentral.features.evaluation.loop import evaluate_in_rounds
    from hf_decentral.features.nodes.checkpoints import add_common_state, drop_common_state, join_replicas
    from hf_decentral.features.nodes.handler import NodeGossipHandler
    from hf_decentral.features.nodes.synchronizer import NodeSynchronizer
    from hf_decentral.features.report.run_report import RunReport, finish_reports
    from hf_decentral.features.rescue.fsdp_shards import load_rescued_shards
    from hf_decentral.features.rescue.rescuer import LastStepRescuer
    from hf_decentral.features.rescue.unsaved_parameters import load_unsaved_parameters
    from hf_decentral.features.same_batch.evaluation import (
        evaluate_as_one_process,
        evaluate_own_copy,
        find_unsharded_loader,
    )
    from hf_decentral.features.same_batch.single_gpu.script import adapt_single_gpu_script
    from hf_decentral.features.same_batch.single_gpu.seeds import restart_with_hash_seed
    from hf_decentral.features.same_batch.trainer import SameBatchPatches, would_accept_same_batch
    from hf_decentral.features.sharded.backends import (
        check_nodes_before_model_loads,
        choose_sharded_backend,
        keep_optimizer_under_deepspeed,
    )
    from hf_decentral.features.sharded.deepspeed.script import (
        EarlyZeroGroups,
        follow_config_optimizer,
        keep_accumadam,
    )
    from hf_decentral.features.sharded.deepspeed.trainer import ZeroTrainerPatches
    from hf_decentral.features.sharded.fsdp.buffer import FsdpBuffer
    from hf_decentral.features.sharded.stock_sharding import (
        export_temporarily,
        load_sharded_state,
        save_sharded_state,
    )
    from hf_decentral.features.trl.patches import patch_trl_after_init, patch_trl_before_init
    from hf_decentral.features.trl.table import is_trl_version_tested
    from hf_decentral.optimizers import algorithms

# Each name that the core uses, with its module.
_TABLE = {
    # Every run, to print its startup message and its report.
    "RunReport": "report.run_report",
    "finish_reports": "report.run_report",
    # A method, topology or gradient format that is left to choose.
    "MethodSwitch": "auto.methods",
    "find_compression_obstacle": "auto.methods",
    "stay_stock": "auto.methods",
    "TopologyChooser": "auto.topology",
    "FormatChooser": "auto.formats",
    "describe_conditions": "auto.checkpoints",
    "keeps_choice": "auto.checkpoints",
    "restore_choice": "auto.checkpoints",
    # Several machines, or same_batch.
    "MachineComparison": "comparison.machines",
    "describe_loop": "comparison.hyperparameters",
    "compare_trainers": "comparison.trainer",
    "check_shares_fit_together": "comparison.stored_data",
    "describe_samples": "comparison.stored_data",
    # A Trainer's evaluation on several processes.
    "evaluate_in_rounds": "evaluation.loop",
    # Gossip between nodes of several processes.
    "NodeGossipHandler": "nodes.handler",
    "NodeSynchronizer": "nodes.synchronizer",
    "add_common_state": "nodes.checkpoints",
    "drop_common_state": "nodes.checkpoints",
    "join_replicas": "nodes.checkpoints",
    # FSDP or DeepSpeed.
    "check_nodes_before_model_loads": "sharded.backends",
    "choose_sharded_backend": "sharded.backends",
    "keep_optimizer_under_deepspeed": "sharded.backends",
    "EarlyZeroGroups": "sharded.deepspeed.script",
    "follow_config_optimizer": "sharded.deepspeed.script",
    "keep_accumadam": "sharded.deepspeed.script",
    "ZeroTrainerPatches": "sharded.deepspeed.trainer",
    "FsdpBuffer": "sharded.fsdp.buffer",
    "export_temporarily": "sharded.stock_sharding",
    "load_sharded_state": "sharded.stock_sharding",
    "save_sharded_state": "sharded.stock_sharding",
    # The setting balance, or plugin.balance().
    "BalancedTrainerPatches": "balance.trainer",
    "make_speed_balanced_loader": "balance.plugin",
    # The setting same_batch.
    "SameBatchPatches": "same_batch.trainer",
    "would_accept_same_batch": "same_batch.trainer",
    "evaluate_as_one_process": "same_batch.evaluation",
    "evaluate_own_copy": "same_batch.evaluation",
    "find_unsharded_loader": "same_batch.evaluation",
    "adapt_single_gpu_script": "same_batch.single_gpu.script",
    "restart_with_hash_seed": "same_batch.single_gpu.seeds",
    # The setting lighthouse, which --elastic gives.
    "make_elastic_lifecycle": "elastic.plugin",
    "ElasticTrainerPatches": "elastic.trainer",
    # A Trainer under `hf-decentral launch`, or one that resumes from a rescued step.
    "LastStepRescuer": "rescue.rescuer",
    "load_rescued_shards": "rescue.fsdp_shards",
    "load_unsaved_parameters": "rescue.unsaved_parameters",
    # A trainer of TRL.
    "patch_trl_after_init": "trl.patches",
    "patch_trl_before_init": "trl.patches",
    "is_trl_version_tested": "trl.table",
    # The setting algorithm. Users import this table, whose rows name the methods of research/.
    "algorithms": "hf_decentral.optimizers.algorithms",
}
__getattr__ = make_lazy_getattr(__name__, _TABLE)


def is_installed(feature: str) -> bool:
    """Return whether a feature's folder exists. Only those that no setting asks for are looked for."""
    return find_spec(f"{__name__}.{feature}") is not None
