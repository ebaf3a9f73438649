"""Twin runs of what FSDP2 alone would get wrong: unused and tied parameters, and FSDP1's optimizers."""

from importlib.util import find_spec

import pytest
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as funcol
import transformers as hf
from accelerate import Accelerator, FullyShardedDataParallelPlugin
from torch import nn
from torch.distributed.fsdp import FSDPModule, FullyShardedDataParallel, MixedPrecisionPolicy

from hf_decentral import DecentralizedPlugin
from hf_decentral.errors import ParameterError
from tests.features.sharded.deepspeed.runs import assert_close
from tests.features.sharded.fsdp import jobs
from tests.twins import models, runs
from tests.versions import needs_fsdp_on_cpus

pytestmark = [pytest.mark.processes, needs_fsdp_on_cpus]
INT8 = {"topology": "allreduce", "averaging": "int8"}


class Block(nn.Linear):
    pass


class Branches(nn.Module):
    """Has a tie that it does not declare, and layers that only some passes use."""

    def __init__(self, width=8):
        super().__init__()
        self.blocks = nn.ModuleList(Block(width, width) for _ in range(2))
        self.heads = nn.ModuleList(nn.Linear(width, width) for _ in range(2))
        self.optional, self.idle = nn.Linear(width, 1), nn.Linear(width, 3)
        self.heads[1].bias = self.heads[0].bias

    def forward(self, x, task, blocks=(0, 1), uses_all=False):
        for index in blocks:
            x = self.blocks[index](x).tanh()
        loss = self.heads[task](x).square().mean() + (self.optional(x).mean() if task else 0)
        return loss + sum(0 * layer(x).sum() for layer in (*self.heads, self.optional) if uses_all)


def prepare(model, settings, **options):
    accelerator = Accelerator(cpu=True, **options)
    if settings and not accelerator.is_fsdp2:  # the usual setting, which stock FSDP1 refuses on CPUs
        accelerator.state.fsdp_plugin.sync_module_states = True
    plugin = settings and DecentralizedPlugin(**settings).attach(accelerator)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, weight_decay=0.1)
    return accelerator, plugin, *accelerator.prepare(model, optimizer)


def train_branches(version, settings=None, by_node=False, width=8, **options):
    """Return a loop's weights. The task differs inside each node, or between the nodes."""
    node, local_rank = divmod(dist.get_rank(), runs.NODE_SIZE)
    passes = version  # stock FSDP2 needs a step in which each process has both tasks
    with jobs.launch(version, FSDP_TRANSFORMER_CLS_TO_WRAP="Block"):
        torch.manual_seed(0)
        accelerator, _, model, optimizer = prepare(Branches(width), settings)
        accelerator.gradient_accumulation_steps = passes
        torch.manual_seed(local_rank)
        for index in range(3 * passes):
            task = (index + (node if by_node else local_rank)) % 2
            blocks = (0, 1) if index in (0, 4) else (0,)  # a step's last pass skips one, and so does a step
            with accelerator.accumulate(model):
                accelerator.backward(model(torch.randn(4, width), task, blocks, **options))
                optimizer.step()
                optimizer.zero_grad()
        return runs.read_weights(model)


def check_unused_parameters(version):
    assert_close(train_branches(version, runs.GOSSIP), train_branches(version), 1e-6)


def check_unused_parameters_under_compression(version, by_node):
    """Compare weights that are so small that their gradients are sent exactly."""
    assert_close(train_branches(version, INT8, by_node), train_branches(version, None, by_node), 1e-6)


def check_unused_parameters_that_are_quantized():
    ours, stock = (train_branches(2, settings, by_node=True, width=64) for settings in (INT8, None))
    assert 1e-6 < max((ours[name] - stock[name]).abs().max() for name in stock) < 1e-4
    dist.broadcast_object_list(first := [ours])
    assert_close(ours, first[0])


def check_torch_that_sends_no_zeros():
    with pytest.MonkeyPatch.context() as patch:
        patch.delattr(FSDPModule, "set_reduce_scatter_unused_params")
        for job in ((1, runs.GOSSIP), (2, runs.GOSSIP), (1, INT8, True)):
            with pytest.raises(ParameterError, match=r"(?s)'heads.0.weight'.*weight of zero.*torch 2.13"):
                train_branches(*job)
        train_branches(1, runs.GOSSIP, by_node=True)  # gossiping nodes may differ
        assert_close(train_branches(2, runs.GOSSIP, uses_all=True), train_branches(2), 1e-6)


def check_repeated_layer_is_sent_once():
    sent = set()
    for blocks in ((0, 1), (0, 1, 1)):
        with jobs.launch(2, FSDP_TRANSFORMER_CLS_TO_WRAP="Block"):
            accelerator, plugin, model, _ = prepare(Branches(), INT8)
            accelerator.backward(model(torch.ones(4, 8), 0, blocks))
            sent.add(plugin.sent_bytes)
    assert len(sent) == 1 and min(sent) > 0


def check_script_that_accumulates_full_gradients():
    with jobs.launch(2, FSDP_TRANSFORMER_CLS_TO_WRAP="Block"):
        policy = MixedPrecisionPolicy(torch.bfloat16, torch.float32)
        fsdp = FullyShardedDataParallelPlugin(mixed_precision_policy=policy)
        *_, model, _ = prepare(Branches(), runs.GOSSIP, fsdp_plugin=fsdp)
        for is_last in (False, True):
            model.set_requires_gradient_sync(is_last)
            model(torch.ones(4, 8), 0).backward()
        assert model.idle.weight.grad is None and model.heads[0].weight.grad is not None


def clip_deberta(settings, variables):
    """Return all processes' norms of a model whose head reads the embedding's weight."""
    with jobs.launch(1, FSDP_TRANSFORMER_CLS_TO_WRAP="DebertaV2Layer", **variables):
        torch.manual_seed(0)
        model = hf.DebertaV2ForMaskedLM(hf.DebertaV2Config(**models.TEXT, legacy=False))
        accelerator, _, model, _ = prepare(model, settings)
        tokens = torch.arange(1, 7)[None] + dist.get_rank() % runs.NODE_SIZE
        torch.manual_seed(0)
        accelerator.backward(model(tokens, labels=tokens).loss)
        return accelerator.gather(accelerator.clip_grad_norm_(model.parameters(), 0.1))


def check_clipped_norm(variables):
    torch.testing.assert_close(clip_deberta(runs.GOSSIP, variables), clip_deberta(None, variables))


def check_clipping_of_offloaded_shards():
    """Imitate a job with only NCCL, to which the shards of CPU processes look offloaded.

    These processes do have gloo, so the collective with which a DTensor reduces its norm is made to fail.
    """

    def refuse(*args, **kwargs):
        raise RuntimeError("No backend type associated with device type cpu")

    results = []
    for settings in (None, runs.GOSSIP):
        with jobs.launch(1, FSDP_TRANSFORMER_CLS_TO_WRAP="Block"), pytest.MonkeyPatch.context() as patch:
            torch.manual_seed(0)
            accelerator, _, model, _ = prepare(Branches(), settings)
            accelerator.backward(model(torch.ones(4, 8), 1))
            patch.setattr(dist, "get_backend_config", lambda: "cuda:nccl")
            patch.setattr(funcol, "all_reduce", refuse)
            if settings:  # torch's own clipping must fail, or this check proves nothing
                with pytest.raises(RuntimeError, match="No backend type"):
                    nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            results.append([accelerator.clip_grad_norm_(model.parameters(), 0.1), model.clip_grad_norm_(1)])
    assert_close(*results, 1e-6)


def check_generation_of_a_summoned_adapter():
    job = runs.Job("fsdp1", "encoder-decoder", ("lora",))
    inputs = {"input_ids": torch.arange(3, 9)[None], "max_new_tokens": 2}
    with runs.launch(job):
        model = models.build_model(job.model, job.habits)
        expected = model.generate(**inputs)
        *_, model, _ = prepare(model, runs.GOSSIP)
        model(inputs["input_ids"], labels=inputs["input_ids"]).loss.backward()
        with FullyShardedDataParallel.summon_full_params(model, recurse=False):
            assert torch.equal(model.generate(**inputs), expected)


def check_refused_optimizers(folder):
    for optimizer, name in (("adafactor", "Adafactor"), ("adamw_bnb_8bit", "bitsandbytes")):
        if name == "bitsandbytes" and not find_spec(name):
            continue
        with runs.launch(job := runs.Job("fsdp1", "decoder", optimizer=optimizer)):
            trainer = runs.make_trainer(folder, job, runs.GOSSIP)
            with pytest.raises(ParameterError, match=name) as caught:
                trainer.train()
            assert all(p.grad is None for p in trainer.model.parameters())
    for settings, advised in ((runs.GOSSIP, "accumadamw"), (INT8, "adamw_torch")):
        assert f"`--optim {advised}`" in str(caught.value)
        runs.train(folder, job, settings, optim=advised, max_steps=1)


@pytest.mark.exhaustive
def test_fsdp_jobs_behave_as_the_stock_ones(tmp_path, subtests):
    cases = [
        *((check_unused_parameters, version) for version in (1, 2)),
        *(
            (check_unused_parameters_under_compression, v, by_node)
            for v in (1, 2)
            for by_node in (False, True)
        ),
        (check_unused_parameters_that_are_quantized,),
        (check_torch_that_sends_no_zeros,),
        (check_script_that_accumulates_full_gradients,),
        (check_repeated_layer_is_sent_once,),
        (check_clipped_norm, {}),
        (check_clipped_norm, {"FSDP_AUTO_WRAP_POLICY": "NO_WRAP", "FSDP_ACTIVATION_CHECKPOINTING": True}),
        (check_clipping_of_offloaded_shards,),
        (check_generation_of_a_summoned_adapter,),
        (check_refused_optimizers, tmp_path),
    ]
    results = runs.run_on_nodes({f"{check.__name__} {args}": (check, *args) for check, *args in cases})
    for name in results:
        with subtests.test(name):
            assert results[name] == [None] * 4
