"""The released function for the quantized mean of flat gradients."""

from __future__ import annotations

from torch import Tensor
from torch.nn.functional import pad

from hf_decentral.sync.allreduce.reduction import SimulatedAllReduce
from hf_decentral.sync.codecs.blockwise import BLOCK
from hf_decentral.sync.codecs.gradients.formats import build_format
from hf_decentral.sync.codecs.gradients.tiles import Shapes, compute_bits_per_element


def mean_in_codes(code: str, gradients: Tensor, lost: Tensor) -> Tensor:
    """Simulate a quantized All-Reduce of flat gradients ``[workers, P]``, and return their mean ``[P]``.

    ``code`` names the format, such as ``int4``; ``lost`` holds the error-feedback residuals and is updated in
    place. Parameter shapes are unknown here, so the gradients count as one matrix with rows of 128.
    """
    workers, numbers = gradients.shape
    total = pad(gradients + lost, (0, -numbers % BLOCK)).view(workers, -1, BLOCK)
    simulated = SimulatedAllReduce(code, [("", total)])
    simulated.reduce_({"": total})
    for residual, worker in zip(lost, simulated.workers, strict=True):
        residual.copy_(worker.copy_residuals()[""][:numbers])
    return total[0].flatten()[:numbers]


def bits_per_number(shapes: Shapes, workers: int, bits: int, on_cpu: bool = False) -> float:
    """Return the bits sent per gradient element, for a format that is given by its bits."""
    return compute_bits_per_element(shapes, workers, build_format(f"int{bits}"), on_cpu)
