"""Average the parts of the shared model that this machine owns, on three or more machines.

A message to an owner has each chunk's outer learning rate, and then the chunks' payloads. The owner's reply
has only payloads. ``rule.py`` states the rule.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from hf_decentral.sync.gossip.stream.rule import Chunk, Fragment, count_message_bytes, split_message
from hf_decentral.sync.gossip.stream.shared_model import SharedModel

_OUTER_LR_DTYPE = torch.bfloat16
# The share of the residual that each reply includes. Machines that converge within a period send again what
# the residual still holds, so the whole residual would count twice, and the shared model would oscillate.
_FEEDBACK = 0.5


def count_part_bytes(part: Fragment) -> int:
    """Return the size of one machine's message to the owner of these chunks."""
    return len(part) * _OUTER_LR_DTYPE.itemsize + count_message_bytes(part)


def encode_parts(model: SharedModel, parts: Sequence[Fragment], outer_lrs: Tensor) -> Tensor:
    """Return each local worker's messages to all owners, one after the other, ``[local workers, bytes]``.

    Args:
        outer_lrs: for each parameter, the factor on this machine's difference in the mean.
    """
    fragment = [chunk for part in parts for chunk in part]
    payloads = model.encode(fragment).split_with_sizes(list(map(count_message_bytes, parts)), 1)
    of_chunks = torch.stack([outer_lrs[chunk.parameter] for chunk in fragment]).to(_OUTER_LR_DTYPE)
    headers = of_chunks.view(torch.uint8).split_with_sizes([len(x) * _OUTER_LR_DTYPE.itemsize for x in parts])
    blocks = []
    for header, body in zip(headers, payloads, strict=True):
        blocks += [header.expand(len(body), -1), body]
    return torch.cat(blocks, 1)


def strip_headers(parts: Sequence[Fragment], messages: Tensor) -> Tensor:
    """Return the messages of :func:`encode_parts` without their headers of outer learning rates."""
    blocks = messages.split_with_sizes(list(map(count_part_bytes, parts)), 1)
    return torch.cat([_split_header(part, block)[1] for part, block in zip(parts, blocks, strict=True)], 1)


def encode_reply(model: SharedModel, part: Fragment, messages: Tensor, shares: Sequence[float]) -> Tensor:
    """Return an owner's reply: the quantized sum of the machines' mean and a share of the residual.

    ``messages`` is ``[machines, bytes]``.
    It changes no state, so a fragment may still be discarded, or be sent again after a resume.
    """
    fused = model.fuse(part, as_owner=True)
    if fused is not None:
        return fused.encode_reply(*_weigh_payloads(part, messages, shares), _FEEDBACK)
    sums = _iterate_sums(model, part, messages, shares, _FEEDBACK)
    return torch.cat([chunk.encode(total[None])[0] for chunk, total in sums])


def update_residuals(
    model: SharedModel, part: Fragment, messages: Tensor, shares: Sequence[float], reply: Tensor
) -> None:
    """Store the quantization error of an owner's ``reply`` as the residual for these chunks' next turn."""
    fused = model.fuse(part, as_owner=True)
    if fused is not None:
        fused.update_residuals(*_weigh_payloads(part, messages, shares), reply)
        return
    # The sums are computed again: to keep them would take 32 times a message's memory on the GPU.
    sums = _iterate_sums(model, part, messages, shares, 1.0)
    for (chunk, total), payload in zip(sums, split_message(part, reply), strict=True):
        total.sub_(chunk.decode(payload, total.dtype))
        model.residuals.view(chunk).copy_(total, non_blocking=True)


def _split_header(part: Fragment, messages: Tensor) -> tuple[Tensor, Tensor]:
    boundary = len(part) * _OUTER_LR_DTYPE.itemsize
    return messages[:, :boundary], messages[:, boundary:]


def _weigh_payloads(part: Fragment, messages: Tensor, shares: Sequence[float]) -> tuple[Tensor, Tensor]:
    """Return the messages without their headers, and each payload's factor in the mean."""
    header, body = _split_header(part, messages)
    on_host = torch.tensor(shares, dtype=torch.float32, device="cpu")
    return body, header.view(_OUTER_LR_DTYPE) * on_host.to(messages.device, non_blocking=True)[:, None]


def _iterate_sums(
    model: SharedModel, part: Fragment, messages: Tensor, shares: Sequence[float], feedback: float
) -> Iterator[tuple[Chunk, Tensor]]:
    """Yield each chunk with the machines' weighted differences, plus ``feedback`` times its residual."""
    header, body = _split_header(part, messages)
    by_chunk = zip(part, header.view(_OUTER_LR_DTYPE).T, split_message(part, body), strict=True)
    for chunk, outer_lrs, payloads in by_chunk:
        total = model.residuals.view(chunk).to(messages.device, non_blocking=True) * feedback
        for payload, outer_lr, share in zip(payloads, outer_lrs.to(total.dtype), shares, strict=True):
            total.addcmul_(chunk.decode(payload, total.dtype), outer_lr, value=share)
        yield chunk, total
