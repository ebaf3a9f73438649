"""Average a gradient through each caller of HostMean."""

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from hf_decentral import QuantizedAllReduce
from hf_decentral.features.elastic.gradient_mean import GradientAverager, ScalarsSentWithGradients
from hf_decentral.features.elastic.group import HostGroup
from hf_decentral.sync.replicas.parameters import to_local

SIDE = 256


def make_caller(kind, averaging, hosts):
    """Return a HostMean, and a function that averages a gradient through this kind of caller."""
    model = layer = nn.Linear(SIDE, SIDE, bias=False)
    if kind == "group":
        group = HostGroup(dist.get_rank(), dist.get_world_size(), 60)
        store = dist.distributed_c10d._get_default_store().underlying_store
        group.connect(f"127.0.0.1:{store.port}", averaging, "127.0.0.1")
        averager = GradientAverager(
            group, {"w": layer.weight}, averaging, False, lambda jobs: [job() for job in jobs]
        )
        mean = averager.host_mean
    else:
        if kind == "fsdp":
            mesh = init_device_mesh("cpu", (dist.get_world_size(), 1), mesh_dim_names=("replicate", "shard"))
            fully_shard(model, mesh=mesh["shard"])
            reducer = QuantizedAllReduce(averaging, hosts, mesh=mesh["replicate"])
        else:
            model, reducer = DistributedDataParallel(model), QuantizedAllReduce(averaging, hosts)
        reducer.attach(model)
        mean = reducer._mean

    def average(gradient):
        model.zero_grad()
        (model(torch.eye(SIDE)) * gradient.T).sum().backward()
        if kind == "group":
            averager.submit_remaining_gradients(ScalarsSentWithGradients(0, 0, 0))
            averager.wait()
            mean.finish_step()
            averager.write_mean_gradients()
            dist.barrier()
        return to_local(layer.weight.grad).clone()

    return mean, average
