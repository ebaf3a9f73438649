"""Hold the quantization errors of an owner's means under streamed gossip, in the host's memory."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from torch import Tensor

from hf_decentral.sync.gossip.stream.rule import Chunk


class Residuals:
    """The residual matrix of each chunk that this process owns. Two machines have no owners, and so none.

    Args:
        values: the shared model's, whose dtypes the residuals take.
        earlier: the :attr:`tensors` of an earlier or a saved model. A chunk that they lack starts from zero.

    Attributes:
        tensors: the residuals, by a name that gives their parameter and rows.
    """

    def __init__(
        self, chunks: Sequence[Chunk], values: Sequence[Tensor], earlier: Mapping[str, Tensor]
    ) -> None:
        self.chunks = list(chunks)
        self.tensors: dict[str, Tensor] = {}
        self._by_parameter: dict[int, list[Chunk]] = {}
        for chunk in chunks:
            like = values[chunk.parameter]
            name = _name(chunk)
            known = earlier.get(name)
            self.tensors[name] = (
                like.new_zeros(chunk.rows, chunk.columns) if known is None else known.to(like)
            )
            self._by_parameter.setdefault(chunk.parameter, []).append(chunk)

    def view(self, chunk: Chunk) -> Tensor:
        """Return the residual of some rows of an owned chunk, ``[rows, columns]``."""
        candidates = reversed(self._by_parameter[chunk.parameter])
        whole = next(each for each in candidates if each.first_row <= chunk.first_row)
        return self.tensors[_name(whole)].narrow(0, chunk.first_row - whole.first_row, chunk.rows)

    def measure_squared_norm(self) -> float:
        """Return the sum of the residuals' squares. A GPU must have finished writing them."""
        return sum(float(x.norm()) ** 2 for x in self.tensors.values())


def _name(chunk: Chunk) -> str:
    return f"{chunk.parameter}[{chunk.first_row}:{chunk.first_row + chunk.rows},:{chunk.columns}]"
