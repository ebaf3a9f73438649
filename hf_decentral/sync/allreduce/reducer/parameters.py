"""Keep track of the parameters whose gradients the workers have agreed to average."""

from __future__ import annotations

from collections.abc import Sequence
from operator import is_

from torch import Tensor
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from hf_decentral.sync.allreduce.reducer.interface import Run
from hf_decentral.sync.replicas.handshake import check_same_on_all_workers
from hf_decentral.sync.replicas.parameters import get_params


class AveragedParameters:
    """The parameters of a model that any worker has trained so far.

    A parameter stays after it is frozen, so alternating between parts of a model rebuilds buckets only once.

    Attributes:
        agreed: the averaged parameters by name, the same on all workers.
        candidates: all parameters that may become part of ``agreed``, by name.
    """

    def __init__(self, model: DistributedDataParallel, run: Run) -> None:
        self._module = model.module
        self._ignored = model.parameters_to_ignore
        self._run = run
        self.candidates = self._list_model_parameters()
        self.agreed = {name: p for name, p in self.candidates.items() if p.requires_grad}
        self._optimized: Sequence[Tensor] = ()
        self._outside: dict[str, Tensor] = {}

    def list_trainable(self) -> list[Tensor]:
        """Return the parameters that require gradients on this worker, also those not yet in ``agreed``."""
        self._follow_optimizers()
        return [p for p in self.candidates.values() if p.requires_grad]

    def has_new(self) -> bool:
        """Return whether this worker trains a parameter that is not averaged yet."""
        return not set(map(id, self.agreed.values())).issuperset(map(id, self.list_trainable()))

    def is_trained_by(self, optimizer: Optimizer) -> bool:
        """Return whether an optimizer has any of the parameters that require gradients."""
        self._follow_optimizers()
        optimized = set(map(id, get_params(optimizer)))
        return any(p.requires_grad and id(p) in optimized for p in self.candidates.values())

    def _follow_optimizers(self) -> None:
        # Walking a large model takes milliseconds, and a new parameter matters only once it is optimized.
        optimized = self._run.list_params_of_optimizers()
        if len(optimized) != len(self._optimized) or not all(map(is_, optimized, self._optimized)):
            self._optimized = optimized
            self._find_candidates()

    def agree_on_new(self) -> None:
        """Add to ``agreed`` every parameter that any worker now trains. Collective.

        Raises:
            MismatchError: only some workers have one of them.
        """
        self._find_candidates()
        trainable = [name for name, p in self.candidates.items() if p.requires_grad]
        names = sorted(set(self.agreed).union(*self._run.gather(trainable)))
        shapes = [str(list(self.candidates[n].shape)) if n in self.candidates else "absent" for n in names]
        for name, *values in zip(names, *self._run.gather(shapes), strict=True):
            check_same_on_all_workers(f"the shape of the trained parameter {name!r}", values)
        kept = set(names)
        self.agreed = {name: p for name, p in self.candidates.items() if name in kept}
        self._run.prepare_comm_hook_for_params(self._module, self.agreed)

    def _find_candidates(self) -> None:
        self._outside.update(
            self._run.find_optimized_weights_outside_ddp(self._module)
        )  # kept after free_memory()
        # Weights outside the model come first and so are sent last: their gradients may arrive at any time.
        self.candidates = {**self._outside, **self._list_model_parameters()}

    def _list_model_parameters(self) -> dict[str, Tensor]:
        return {name: p for name, p in self._module.named_parameters() if name not in self._ignored}
