"""Check the buckets of a GPU's and a CPU's parameter, whose gradients arrive on two threads of autograd.

Each check holds one thread at the worst moment, until the other has had its turn.
"""

import os
from functools import partial
from threading import Event, current_thread, main_thread

import torch
from torch.autograd.graph import get_gradient_edge
from torch.utils.checkpoint import checkpoint

from hf_decentral.sync.allreduce.reducer.arrivals import ArrivalHooks
from hf_decentral.sync.allreduce.reducer.buckets import Bucket


def make_buckets():
    """Return a GPU's parameter, a CPU's, and three buckets: one for each, and a last one that stays."""
    gpu = torch.device("cuda", torch.cuda.current_device())
    params = [torch.ones((), device=device, requires_grad=True) for device in (gpu, "cpu", gpu)]
    buckets = [Bucket([p], gpu, k, is_last=k == 2, shares_memory=False) for k, p in enumerate(params)]
    return params[0], params[1], buckets


def record_gradient(sent, bucket):
    bucket.begin_exchange()
    sent.append(bucket.buffer().item())


def wait_for(event):
    assert event.wait(60)


def check_no_bucket_overtakes_another():
    on_gpu, on_cpu, buckets = make_buckets()
    is_sending, has_sent, order = Event(), Event(), []

    def send(bucket):
        if bucket.index() == 0:
            is_sending.set()
            has_sent.wait(1)  # the second bucket's chance to overtake
        order.append(bucket.index())
        has_sent.set()

    on_cpu.register_hook(lambda _: wait_for(is_sending))
    loss = on_gpu * on_cpu
    with ArrivalHooks(buckets).watch([loss], send, {}):
        loss.backward()
    assert order == [0, 1], order


def check_an_unexpected_part_is_not_lost_while_it_is_added():
    on_gpu, on_cpu, buckets = make_buckets()
    is_adding, gpu_is_done, sent = Event(), Event(), []

    def pause_before_adding(_):
        is_adding.set()
        wait_for(gpu_is_done)

    on_gpu.register_hook(lambda _: wait_for(is_adding))
    factor = torch.tensor(3.0, requires_grad=True)
    loss = on_gpu * checkpoint(on_cpu.mul, factor, use_reentrant=True)
    with ArrivalHooks(buckets).watch([loss], partial(record_gradient, sent), {}):
        get_gradient_edge(on_cpu).node.register_prehook(pause_before_adding)
        get_gradient_edge(on_gpu).node.register_hook(lambda *_: gpu_is_done.set())
        loss.backward()
    assert sent == [3.0, 3.0], sent


def check_two_threads_add_to_one_gradient():
    on_gpu, on_cpu, buckets = make_buckets()
    is_adding, outer_part_is_added, sent = Event(), Event(), []

    def let_the_outer_part_overtake(_):
        if current_thread() is main_thread():
            wait_for(is_adding)
        else:  # a nested pass that begins on a GPU's thread also runs its CPU nodes there
            is_adding.set()
            wait_for(outer_part_is_added)

    factor = torch.full_like(on_gpu, 3.0, requires_grad=True)
    loss = checkpoint(on_cpu.mul, factor, use_reentrant=True) + 5 * on_cpu
    with ArrivalHooks(buckets).watch([loss], partial(record_gradient, sent), {}):
        get_gradient_edge(on_cpu).node.register_prehook(let_the_outer_part_overtake)
        get_gradient_edge(on_cpu).node.register_hook(lambda *_: outer_part_is_added.set())
        loss.backward()
    assert sent == [0.0, 8.0], sent


if __name__ == "__main__":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    check_no_bucket_overtakes_another()
    check_an_unexpected_part_is_not_lost_while_it_is_added()
    check_two_threads_add_to_one_gradient()
