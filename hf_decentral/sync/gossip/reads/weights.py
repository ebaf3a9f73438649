"""Notice a script's writes to its models, and swap other values in without losing those writes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate, pairwise
from typing import NamedTuple

import torch
from torch import Tensor, nn

from hf_decentral.sync.gossip.consensus import map_checksums
from hf_decentral.sync.gossip.reads.activity import activity
from hf_decentral.sync.replicas.parameters import exclude_worker_local_tensors

_SAMPLE_ELEMENTS = 16


def _list_named_tensors(models: Sequence[nn.Module]) -> dict[str, Tensor]:
    """Return the parameters and buffers of which a mean can be taken, with tied ones once."""
    together = nn.ModuleList(models)
    names = {tensor: name for name, tensor in (*together.named_parameters(), *together.named_buffers())}
    by_address: dict[int, Tensor] = {}
    for tensor in exclude_worker_local_tensors(names):
        is_dense = type(tensor) in (Tensor, nn.Parameter) and tensor.layout is torch.strided
        if is_dense and (tensor.is_floating_point() or tensor.is_complex()) and tensor.data_ptr():
            by_address.setdefault(tensor.data_ptr(), tensor)
    return {names[tensor]: tensor for tensor in by_address.values() if tensor.numel()}


class _Samples(NamedTuple):
    """A few elements of each tensor. Those of one device and dtype are joined, at the tensors' ``places``."""

    joined: Sequence[Tensor]
    places: Mapping[Tensor, tuple[int, slice]]

    def agree_with(self, tensor: Tensor, values: Tensor) -> bool:
        """Return whether some values have a tensor's sampled elements, possibly in another dtype."""
        if tensor not in self.places:
            return False
        group, place = self.places[tensor]
        return torch.equal(self.joined[group][place].to(values), _view_sample(values))


class _WriteDetector:
    """Finds the tensors that were written since :meth:`record`, cheaply enough to record after each step.

    Version counters miss a write through ``.data``, so a few elements of each tensor are compared too.
    """

    def __init__(self, tensors: Iterable[Tensor], keeps_views: bool = False) -> None:
        self.keeps_views = keeps_views  # which saves time, but holds memory that model.cpu() would free
        self._tensors = [tensor for tensor in tensors if not tensor.is_inference()]
        self._addresses = [tensor.data_ptr() for tensor in self._tensors]
        self._groups: dict[tuple[torch.device, torch.dtype], list[Tensor]] = defaultdict(list)
        for tensor in self._tensors:
            self._groups[tensor.device, tensor.dtype].append(tensor)
        self._places: dict[Tensor, tuple[int, slice]] = {}
        for index, group in enumerate(self._groups.values()):
            edges = pairwise(accumulate((len(_view_sample(tensor)) for tensor in group), initial=0))
            self._places |= {tensor: (index, slice(*edge)) for tensor, edge in zip(group, edges, strict=True)}
        self._views = self._view_samples() if keeps_views else None
        self.record()

    def record(self) -> None:
        """Take the present values as unwritten."""
        self._versions = [tensor._version for tensor in self._tensors]
        self.samples = _Samples(self._take_samples(), self._places)

    def _view_samples(self) -> list[list[Tensor]]:
        return [list(map(_view_sample, group)) for group in self._groups.values()]

    def _take_samples(self) -> list[Tensor]:
        return [torch.cat(views) for views in self._views or self._view_samples()]

    @property
    def has_moved(self) -> bool:
        """Whether a tensor is now in other memory."""
        return self._addresses != [tensor.data_ptr() for tensor in self._tensors]

    def find_written(self) -> set[Tensor]:
        """Return the tensors that have changed. If one has moved to other memory, all count as changed."""
        if self.has_moved:
            return set(self._tensors)
        versions = zip(self._tensors, self._versions, strict=True)
        written = {tensor for tensor, version in versions if tensor._version != version}
        samples = self._take_samples()
        for group, before, now in zip(self._groups.values(), self.samples.joined, samples, strict=True):
            is_changed = before.view(torch.uint8) != now.view(torch.uint8)  # bytes, since NaN equals nothing
            if is_changed.any():
                parts = is_changed.cpu().split_with_sizes([_view_sample(tensor).nbytes for tensor in group])
                written.update(tensor for tensor, part in zip(group, parts, strict=True) if part.any())
        return written


def _view_sample(tensor: Tensor) -> Tensor:
    """Return elements from the middle of a tensor's memory. Its first row may be constant padding."""
    offset = int(tensor.storage_offset())
    span = 1 + sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    if span < _SAMPLE_ELEMENTS:
        return tensor.data.as_strided((span,), (1,), offset)
    return tensor.data.as_strided((_SAMPLE_ELEMENTS,), (1,), offset + (span - _SAMPLE_ELEMENTS) // 2)


class Replacement(NamedTuple):
    """Values in the host's memory that take a tensor's place, if it still has this checksum."""

    tensor: Tensor
    values: Tensor
    checksum: int

    def is_due(self, checksums: Mapping[Tensor, int]) -> bool:
        """Return whether the script has left the tensor as it was."""
        is_alike = (self.tensor.shape, self.tensor.dtype) == (self.values.shape, self.values.dtype)
        return is_alike and checksums[self.tensor] == self.checksum


def _swap(replacements: Sequence[Replacement]) -> tuple[list[Replacement], list[Replacement]]:
    """Put values into their tensors, except those that the script has written.

    Returns:
        The replacements that would undo this, and those that were left out.
    """
    checksums = map_checksums(item.tensor for item in replacements)
    due = [item for item in replacements if item.is_due(checksums)]
    left_out = [item for item in replacements if not item.is_due(checksums)]
    for tensor, values, _ in due:
        kept = tensor.detach().to("cpu", copy=True)
        tensor.data.copy_(values)  # .data, or autograd would refuse the backward of an earlier pass
        values.copy_(kept)
    torch.clear_autocast_cache()
    checksums = map_checksums(item.tensor for item in due)
    return [item._replace(checksum=checksums[item.tensor]) for item in due], left_out


class Weights:
    """The tensors of a process's models, the script's writes to them, and the mean that they may hold.

    Attributes:
        edition: a number that grows with each step and each write, but not with a swap.
        written: the tensors that the script has written since the last step.
        backups: the local weights, while the mean is swapped in.
        mean_steps: the steps that each process had taken when a read made the mean; empty if all made it.
    """

    def __init__(self) -> None:
        self.tensors: dict[str, Tensor] = {}
        self.edition = 0
        self.written: set[Tensor] = set()
        self.backups: list[Replacement] = []
        self.mean_steps: list[list[float]] = []
        self.detector = _WriteDetector(())
        self.of_last_step = self.detector.samples
        self._mean: tuple[int, list[Replacement]] | None = None
        self._swapped_edition: int | None = None
        # The local weights behind an earlier mean, over which the script has written. It may write that
        # mean back, as after it has evaluated a moving average.
        self._overwritten: list[Replacement] = []

    def follow(self, models: Sequence[nn.Module]) -> None:
        """Follow the present tensors of some models. New ones count as written."""
        with activity.lock:
            self.notice_writes()
            known = set(self.tensors.values())
            self.tensors = _list_named_tensors(models)
            new = set(self.tensors.values()) - known
            self._add_written(new)
            if any(tensor.is_cuda for tensor in new):
                # The thread that answers reads cannot load these kernels while NCCL waits for the reader.
                self.detector.find_written()
                map_checksums(new)

    def notice_writes(self) -> None:
        """Begin a new edition if the script has written weights."""
        with activity.lock:
            written = self.detector.find_written()
            if written:
                self._add_written(written)

    def _add_written(self, tensors: set[Tensor]) -> None:
        self.written |= tensors
        self.edition += bool(tensors)
        with torch.inference_mode(False):
            self.detector = _WriteDetector(self.tensors.values())

    def accept(self, are_equal: bool = False) -> None:
        """Take the present values as unwritten, as after a step.

        Args:
            are_equal: whether all workers have these values, so that a writer needs none of theirs.
        """
        with activity.lock:
            is_training = not are_equal
            if self.detector.has_moved or self.detector.keeps_views != is_training:
                self.detector = _WriteDetector(self.tensors.values(), keeps_views=is_training)
            else:
                self.detector.record()
            self.of_last_step = _Samples((), {}) if are_equal else self.detector.samples
            self._overwritten = []
            self.edition += 1
            self.written = set()
            self.backups = []
            self._mean = None
            self._swapped_edition = None

    def keep_mean(self, edition: int, mean: list[Replacement], steps: list[list[float]]) -> None:
        """Keep the mean of an edition, unless that is outdated."""
        with activity.lock:
            if edition == self.edition and edition != self._swapped_edition:
                self._mean = edition, mean
                self.mean_steps = steps

    @property
    def has_mean(self) -> bool:
        """Whether :meth:`swap_in` has the mean of the present weights."""
        self.notice_writes()
        return self._mean is not None and self._mean[0] == self.edition

    @property
    def is_swapped_in(self) -> bool:
        """Whether :meth:`swap_in` is in effect. The script may have written over the mean since."""
        return self._swapped_edition is not None

    @property
    def holds_mean(self) -> bool:
        """Whether the tensors hold the mean, as it was swapped in."""
        self.notice_writes()
        return self._swapped_edition == self.edition

    def swap_in(self) -> None:
        """Give the tensors the mean, if it is known. It trades places with the local weights."""
        with activity.lock, torch.inference_mode(False):
            if self.has_mean and self._mean is not None:
                self.backups, _ = _swap(self._mean[1])
                self._mean = None
                self._swapped_edition = self.edition
                self.detector.record()

    def swap_out(self, may_be_undone: bool = False) -> None:
        """Put the local weights back, except where the script has written others.

        Args:
            may_be_undone: whether the script may still undo those writes, before training continues.
        """
        if self._swapped_edition is None:
            return
        with activity.lock, torch.inference_mode(False):
            self.notice_writes()
            mean, overwritten = _swap(self.backups)
            _, still_overwritten = _swap(self._overwritten)
            oldest = {item.tensor: item for item in (*overwritten, *still_overwritten)}
            self._overwritten = list(oldest.values()) if may_be_undone else []
            self._mean = None if overwritten else (self._swapped_edition, mean)
            self.backups = []
            self._swapped_edition = None
            self.detector.record()
