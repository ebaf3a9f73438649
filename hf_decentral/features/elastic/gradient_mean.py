"""One attempt to average the gradients over a group of hosts, in chunks that leave during backward."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hf_decentral.features.elastic.group import HostGroup, Job, MessageTag
from hf_decentral.sync.allreduce.mean import HostMean, split_by_parameter


class ScalarsSentWithGradients(NamedTuple):
    """The scalars that a host sends with its gradients."""

    learning_rate: float
    loss: float
    wants_check: float


class GradientAverager:
    """Averages copies of the gradients over one group of hosts, so that the originals survive for a retry.

    The quantization residuals (rounding errors carried into the next step) are dropped when the group
    changes. After a failed exchange they would count part of the retried gradient twice.

    Attributes:
        host_mean: averages the copies.
        means: the averaged gradients as flat tensors by name; valid after :meth:`wait`.
        used: for each parameter, whether any host had a gradient for it.
        notes: the :class:`ScalarsSentWithGradients` that each host passed to
            :meth:`submit_remaining_gradients`.
        stale: whether a gradient changed after it was submitted, so that this attempt's result is invalid.
    """

    def __init__(
        self,
        group: HostGroup,
        params: Mapping[str, Tensor],
        averaging: str,
        fuse: bool,
        wait_for_jobs: Callable[[list[Job]], list[Any]],
        while_planning: Callable[[], AbstractContextManager[object]] = nullcontext,
    ) -> None:
        self.group = group
        self._params = dict(reversed(list(params.items())))
        sizes = {name: p.numel() for name, p in self._params.items()}
        flat = next(iter(params.values())).new_empty(sum(sizes.values()), dtype=torch.float32)
        self.means = split_by_parameter(flat, sizes)
        self.used: list[bool] = []
        self.notes: list[ScalarsSentWithGradients] = []
        self.stale = False
        self._offered: set[str] = set()
        self._wait_for_jobs = wait_for_jobs
        self._scalars = list[Job]()
        pipeline = group.open_pipeline(MessageTag.GRADIENTS, wait_for_jobs)
        # In a fixed order, since hosts may use different parameters.
        self.host_mean = HostMean(
            averaging, pipeline, in_order=True, compiles=fuse, while_planning=while_planning
        )
        self.host_mean.choose_residual_device(len(flat), flat.device)
        self.host_mean.set_model_shapes(shapes := {name: p.shape for name, p in self._params.items()})
        self.host_mean.plan(shapes, flat.device, len(flat))

    def submit_gradient(
        self, name: str, gradient: Tensor | None, wait_until_ready: Job | None = None
    ) -> None:
        """Queue a parameter's gradient for averaging, and start to reduce every chunk whose gradients are all
        queued.

        ``wait_until_ready``, if given, blocks until the gradient's values are final.
        """
        self.stale |= name in self._offered
        if self.stale:
            return
        if not self._offered:
            self.host_mean.begin()
        self._offered.add(name)
        copy = self.means[name]
        self.host_mean.submit({name: copy}, partial(_copy_gradient, copy, gradient, wait_until_ready))

    def submit_remaining_gradients(self, scalars: ScalarsSentWithGradients) -> None:
        """Submit the remaining gradients for averaging, and send this host's ``scalars`` to the others."""
        for name, p in self._params.items():
            if name not in self._offered:
                self.submit_gradient(name, p.grad)
        own = [*scalars, *(p.grad is not None for p in self._params.values())]
        self._scalars = [self.group.start_all_gather(torch.tensor(own, dtype=torch.float32, device="cpu"))]
        self._offered = set()

    def wait(self) -> None:
        """Wait for the means, and for the other hosts' scalars."""
        self.host_mean.wait()
        (received,) = self._wait_for_jobs(self._scalars)
        fields = len(ScalarsSentWithGradients._fields)
        self.notes = [ScalarsSentWithGradients(*row) for row in received[:, :fields].tolist()]
        self.used = received[:, fields:].any(0).tolist()

    @torch.no_grad()
    def write_mean_gradients(self) -> list[str]:
        """Replace the gradients by their means over the hosts; return the names of the parameters that got
        one.
        """
        names = [name for name, used in zip(self.means, self.used, strict=True) if used]
        for name in names:
            get_or_create_grad(self._params[name]).copy_(self.means[name].view_as(self._params[name]))
        return names


def _copy_gradient(copy: Tensor, gradient: Tensor | None, wait_until_ready: Job | None) -> None:
    if wait_until_ready is not None:
        wait_until_ready()
    if gradient is None:
        copy.zero_()
    else:
        copy.view_as(gradient).copy_(gradient)


def get_or_create_grad(p: Tensor) -> Tensor:
    """Return a parameter's gradient, after setting a missing one to zero."""
    if p.grad is None:
        p.grad = torch.zeros_like(p)
    return p.grad
