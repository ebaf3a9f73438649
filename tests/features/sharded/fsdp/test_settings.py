"""The checks of the nodes, and the conversion of FSDP1's settings, which need no other process."""

from functools import partial
from types import SimpleNamespace

import pytest
import torch
from accelerate import FullyShardedDataParallelPlugin
from peft.utils.other import fsdp_auto_wrap_policy
from torch.distributed.fsdp import CPUOffloadPolicy, wrap

from hf_decentral.errors import LaunchError
from hf_decentral.features.sharded.fsdp import conversion, mesh
from hf_decentral.job.config.sources import resolve_settings
from tests.features.sharded.fsdp.jobs import build_model
from tests.streamed import record_warnings


@pytest.mark.parametrize(("node", "size"), [(0, 4), (1, 2)])
def test_both_of_two_unequal_nodes_get_the_same_lines(node, size, monkeypatch):
    for name, value in {"GROUP_WORLD_SIZE": 2, "GROUP_RANK": node, "LOCAL_WORLD_SIZE": size}.items():
        monkeypatch.setenv(name, str(value))
    with pytest.raises(LaunchError, match=r"(?s)4, 2 processes.*DEVICES=0,1`.*--num_processes 4"):
        mesh.check_launched_nodes(resolve_settings({}), 6)
    mesh.check_launched_nodes(resolve_settings({"hosts": "2,2,2"}), 6)


@pytest.mark.parametrize(
    ("strategy", "reshards"), [("FULL_SHARD", True), ("HYBRID_SHARD", True), ("SHARD_GRAD_OP", False)]
)
def test_fsdp1_settings_keep_their_meaning(strategy, reshards):
    fsdp = FullyShardedDataParallelPlugin(1, reshard_after_forward=strategy, cpu_offload=True)
    fsdp.set_mixed_precision("bf16")
    fsdp.sync_module_states = True  # the constructor would ask for a GPU
    accelerator = SimpleNamespace(state=SimpleNamespace(fsdp_plugin=fsdp), scaler=None, is_main_process=True)
    conversion.convert_to_fsdp2(accelerator)
    assert fsdp.reshard_after_forward is reshards and fsdp.cpu_ram_efficient_loading
    assert isinstance(fsdp.cpu_offload, CPUOffloadPolicy)
    assert fsdp.mixed_precision_policy.param_dtype == torch.bfloat16


def test_any_wrap_policy_gives_layers():
    model, stack = build_model(lora=True), torch.nn.Sequential(torch.nn.Linear(1, 1), torch.nn.ReLU())
    by_class = partial(wrap.transformer_auto_wrap_policy, transformer_layer_cls={torch.nn.Embedding})
    for module, policy, name in (
        (model, fsdp_auto_wrap_policy(model), "LlamaDecoderLayer"),
        (model, by_class, "Embedding"),
        (stack, wrap.size_based_auto_wrap_policy, "Linear"),
    ):
        fsdp = FullyShardedDataParallelPlugin(1, auto_wrap_policy=policy)
        with record_warnings() as warnings:
            conversion.convert_wrap_policy(fsdp, module)
        assert fsdp.transformer_cls_names_to_wrap == [name]
        assert bool(warnings) == (policy is not by_class)
