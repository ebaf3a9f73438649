"""Batch samplers that give each worker its own data and the same number of batches.

For pretraining, `PackedSequenceBatches` and `StreamBatches` are endless iterators of ``[batch_size,
block_size]`` int64 tensors, with a ``state_dict`` for exact resuming. A *context* is one sequence of
``block_size`` tokens. Since the iterators never end, no worker can run out of data before another.

For translation, `TokenBudgetBatchSampler` groups sentences of similar length, up to a token budget.
"""

from __future__ import annotations

import itertools
import math
import os
from collections.abc import Callable, Hashable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from fractions import Fraction
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch.utils.data import Sampler

from hf_decentral.errors import DataError, out_of_range_error
from hf_decentral.tools.text.corpus import Corpus
from hf_decentral.tools.text.packing import Tokens, tokenize
from hf_decentral.tools.text.token_files import TokenShards

IntArray = npt.NDArray[np.int64]
Order = IntArray | range
"""Where an epoch's contexts start, modulo the number of possible starts."""

DEPTH = 4
"""Batches that are read at once. A network disk answers several requests in the time of one."""


def _get_batch_index_range(batch_index: int, batch_size: int | Fraction) -> tuple[int, int]:
    """Return the start and end index of the sequences in batch ``batch_index``.

    Batches are numbered across all workers.
    """
    return int(batch_index * batch_size), int((batch_index + 1) * batch_size)


class ReadAhead[Key: Hashable, Value]:
    """Reads the next batches on threads, so that a slow disk does not stall a training step.

    It holds no position in the data, so a checkpoint needs nothing of it.
    """

    def __init__(self) -> None:
        self._reset()

    def _reset(self) -> None:
        self._pid = os.getpid()
        self._threads = ThreadPoolExecutor(DEPTH, thread_name_prefix="read-ahead")
        self._pending: dict[Key, Future[Value]] = {}

    def take(self, keys: Sequence[Key], read: Callable[[Key], Value]) -> Value:
        """Return ``read(keys[0])`` or raise its error, and start reading the other keys."""
        if self._pid != os.getpid():  # threads do not survive a fork
            self._reset()
        started = self._pending
        self._pending = {key: started.get(key) or self._threads.submit(read, key) for key in keys}
        return self._pending.pop(keys[0]).result()

    def __reduce__(self) -> tuple[Any, ...]:
        return ReadAhead, ()  # a copy starts empty


class PackedSequenceBatches(Iterator[torch.Tensor]):
    """An endless iterator over one worker's shuffled batches from a flat token array.

    The array is split into fixed-length sequences (contexts), which are shuffled in each epoch by the seed.
    In each step the workers take the next ``workers * batch_size`` contexts, each its own slice. So no
    context is read twice in an epoch, and the global batch does not depend on the number of workers.

    ``batch_size`` may be a fraction, for a global batch size that is not a multiple of the number of workers.
    With 15/2, batches have 7 or 8 contexts.

    Threads read the epoch's next batches while the caller computes, since each context lies elsewhere in a
    file that may be much larger than the memory.
    """

    def __init__(
        self,
        tokens: Tokens | TokenShards,
        block_size: int,
        batch_size: int | Fraction,
        *,
        worker: int = 0,
        workers: int = 1,
        seed: int = 0,
    ) -> None:
        """Split the flat ``tokens`` into sequences (contexts) of ``block_size`` tokens, dropping the
        remainder.

        Raises:
            DataError: there are fewer contexts than one global batch needs.
        """
        contexts = len(tokens) // block_size
        # An epoch holds whole cycles of batch sizes, so a step that spans two epochs has the same total.
        cycle_contexts, cycle_batches = Fraction(workers * batch_size).as_integer_ratio()
        if contexts < cycle_contexts:
            raise _make_too_little_text_error("training", contexts, cycle_contexts, block_size, workers)
        self._tokens = tokens
        self._contexts = contexts
        self._block_size = block_size
        self.batch_size = batch_size
        self.worker = worker
        self.workers = workers
        self.seed = seed
        self.per_epoch = contexts // cycle_contexts * cycle_batches
        self.epoch = self.taken = 0
        self._order = self._shuffle_sequence_order()
        self._reader: ReadAhead[tuple[int, int], Tokens] = ReadAhead()

    def _shuffle_sequence_order(self) -> Order:
        order = np.random.default_rng((self.seed, self.epoch)).permutation(self._contexts)
        return np.multiply(order, self._block_size, out=order)

    def __next__(self) -> torch.Tensor:
        if self.taken == self.per_epoch:
            self.epoch = self.epoch + 1
            self.taken = 0
            self._order = self._shuffle_sequence_order()
        upcoming = range(self.taken, min(self.taken + 1 + DEPTH, self.per_epoch))
        self.taken += 1
        keys = [(self.epoch, number) for number in upcoming]
        contexts = self._reader.take(keys, partial(self._read_batch, self._order))
        return torch.from_numpy(contexts.astype(np.int64))

    def _read_batch(self, order: Order, epoch_and_number: tuple[int, int]) -> Tokens:
        first, end = _get_batch_index_range(epoch_and_number[1] * self.workers + self.worker, self.batch_size)
        modulus = self._count_starts()
        starts = np.array([start % modulus for start in order[first:end]], np.int64)
        return self._read_contexts(starts)

    def _read_contexts(self, starts: IntArray) -> Tokens:
        return self._tokens[starts[:, None] + np.arange(self._block_size)]

    def _count_starts(self) -> int:
        return self._contexts * self._block_size

    def state_dict(self) -> dict[str, Any]:
        """Return the epoch, and the number of sequences that all workers together have consumed in it."""
        return {"epoch": self.epoch, "contexts": int(self.taken * self.workers * self.batch_size)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Resume iterating at the epoch and position that ``state_dict`` saved.

        After a change in the number of workers, the position may fall inside a global batch. Iteration then
        resumes at the next global batch.
        """
        self.epoch = int(state["epoch"])
        step = self.workers * self.batch_size
        self.taken = min(self.per_epoch, -(-int(state["contexts"]) // step))
        self._order = self._shuffle_sequence_order()


class RandomOffsetBatches(PackedSequenceBatches):
    """Batches whose contexts start at any token, drawn with replacement."""

    def _count_starts(self) -> int:
        return (self._contexts - 1) * self._block_size + 1

    def _shuffle_sequence_order(self) -> Order:
        generator = np.random.default_rng((self.seed, self.epoch))
        return np.asarray(generator.integers(self._count_starts(), size=self._contexts))


class StridedBatches(PackedSequenceBatches):
    """Batches whose order is computed and not stored, so that billions of tokens start at once.

    An epoch walks through the contexts with a random stride that reaches each of them once.
    """

    def _shuffle_sequence_order(self) -> Order:
        # Whole contexts, unless a subclass lets them start at any token.
        unit = math.gcd(self._count_starts(), self._block_size)
        count = self._count_starts() // unit
        generator = np.random.default_rng((self.seed, self.epoch))
        first = int(generator.integers(count))
        share = generator.uniform(0.37, 0.39)  # near the golden section, which spreads best
        stride = max(1, int(count * share))
        while math.gcd(stride, count) != 1:
            stride += 1
        return range(unit * first, unit * (first + stride * self._contexts), unit * stride)


class StridedOffsetBatches(StridedBatches, RandomOffsetBatches):
    """The same with contexts that start at any token."""


class StreamBatches(Iterator[torch.Tensor]):
    """An endless iterator over one worker's batches that tokenizes on the fly, for text too large to cache.

    Each worker reads its own files, if they divide evenly. Otherwise several workers, or all, read the same
    files and take the documents in turn. The order is the dataset's in every epoch, so shuffle the dataset
    beforehand if that is not random.
    """

    def __init__(
        self,
        corpus: Corpus,
        tokenizer: Any,
        fraction: float,
        shape: tuple[int | Fraction, int],
        worker: int,
        workers: int,
    ) -> None:
        """Start streaming this worker's documents from the corpus.

        ``shape`` is ``(batch_size, block_size)``. ``fraction`` is the share of documents kept for validation.
        """
        self.groups = corpus.count_file_groups(workers)
        if self.groups > 1:
            corpus = corpus.select_files(corpus.files[worker % self.groups :: self.groups])
        self.corpus = corpus
        self.tokenizer = tokenizer
        self.fraction = fraction
        self.shape = shape
        self.worker = worker
        self.workers = workers
        self.epoch = self.documents = self.taken = 0
        self.rest: list[int] = []
        self._reader = self._iter_tokenized_documents()

    def _iter_tokenized_documents(self) -> Iterator[list[int]]:
        """Yield the tokens of this worker's documents endlessly, starting at index ``self.documents``."""
        readers = self.workers // self.groups  # of this worker's files
        turn = self.worker // self.groups
        while True:
            empty = self.documents == 0
            for number, text in self.corpus.iter_train_documents(self.fraction, self.documents):
                self.documents = number + 1
                if number % readers == turn and text:
                    empty = False
                    yield next(tokenize([text], self.tokenizer))
            if empty:  # a whole epoch without any text for this worker
                batch_size, block_size = self.shape
                raise _make_too_little_text_error(
                    "training", 0, math.ceil(batch_size * self.workers), block_size, self.workers
                )
            self.epoch = self.epoch + 1
            self.documents = 0

    def __next__(self) -> torch.Tensor:
        first, end = _get_batch_index_range(self.taken * self.workers + self.worker, self.shape[0])
        batch_size = end - first
        block_size = self.shape[1]
        self.taken += 1
        while len(self.rest) < batch_size * block_size:
            self.rest.extend(next(self._reader))
        taken = self.rest[: batch_size * block_size]
        self.rest = self.rest[batch_size * block_size :]
        return torch.tensor(taken, dtype=torch.int64).view(batch_size, block_size)

    def state_dict(self) -> dict[str, Any]:
        """Return the position in the stream, and the tokens that were read but not yet batched."""
        return {
            "epoch": self.epoch,
            "documents": self.documents,
            "taken": self.taken,
            "rest": list(self.rest),
            "workers": self.workers,
            "groups": self.groups,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Resume at the next document.

        If the number of workers changed, drop the buffered tokens. If the files are then divided differently,
        resume at the same share of the epoch.
        """
        self.epoch = int(state["epoch"])
        self.documents = int(state["documents"]) * int(state.get("groups", 1)) // self.groups
        self.taken = int(state.get("taken", 0))
        self.rest = list(state["rest"]) if state["workers"] == self.workers else []
        self._reader = self._iter_tokenized_documents()


def make_validation_batches(
    tokens: Tokens | TokenShards, block_size: int, batch_size: int, *, worker: int, workers: int, limit: int
) -> list[torch.Tensor]:
    """Return this worker's share of the validation batches. Every run gets the same sequences, whatever its
    seed.

    Args:
        tokens: ``[V]`` validation tokens.
        limit: the maximum number of sequences, spread evenly over the text; 0 takes all.

    Returns:
        Batches ``[≤ batch_size, block_size]``; one worker may have fewer than another, or none.
    """
    contexts = len(tokens) // block_size
    if contexts == 0:
        raise _make_too_little_text_error("validation", 0, 1, block_size, 1)
    count = min(limit, contexts) if limit else contexts
    chosen = np.linspace(0, contexts - 1, count).round().astype(np.int64)[worker::workers]
    indices = (chosen[start : start + batch_size, None] for start in range(0, len(chosen), batch_size))
    return [
        torch.from_numpy(tokens[own * block_size + np.arange(block_size)].astype(np.int64)) for own in indices
    ]


def read_validation_tokens(
    corpus: Corpus, tokenizer: Any, validation_fraction: float, max_tokens: int
) -> Tokens:
    """Return the first ``max_tokens`` validation tokens of a streamed corpus, or fewer if it ends before."""
    tokens = itertools.chain.from_iterable(
        tokenize(corpus.iter_valid_documents(validation_fraction), tokenizer)
    )
    return np.fromiter(itertools.islice(tokens, max_tokens), dtype=np.uint32)


class TokenBudgetBatchSampler(Sampler[list[int]]):
    """A ``batch_sampler`` that yields one worker's batches of sample indices, each within a token budget.

    Samples are sorted by length and split into steps of ``workers * k`` consecutive samples, with ``k`` as
    large as ``max_tokens`` allows. A step's samples go to the workers round-robin, so all get batches of
    similar size and length.

    A sample's length is that of its source or target, whichever is longer. So the padded sources and the
    padded targets each fit ``max_tokens``. The seed and the epoch shuffle the steps and the samples of equal
    length, identically on all workers.

    Every sample appears once in an epoch, with one exception: if all batches have a single sample and the
    workers do not divide the number of samples, up to ``workers - 1`` samples appear twice. A sample longer
    than ``max_tokens`` forms a batch of its own.

    The sampler is already sharded, so its DataLoader must not be sharded again.

    Attributes:
        epoch: the current epoch, from 0.
        left_out: the number of samples that were dropped for being longer than ``drop_longer_than``.
    """

    def __init__(
        self,
        lengths: Sequence[int] | npt.NDArray[Any],
        max_tokens: int,
        *,
        worker: int,
        workers: int,
        seed: int,
        shuffle: bool = True,
        drop_longer_than: int | None = None,
    ) -> None:
        """Sort the dataset's rows by length, and group them into one global batch per step.

        Args:
            lengths: the token count of each row ``[N]``, or of its source and target ``[N, 2]``.
            max_tokens: the limit on padded source tokens, and on padded target tokens, in one worker's batch.
                The 25,000 of arXiv 2410.11998 are a total over all workers.
            seed: seeds the shuffle, together with the epoch.
            shuffle: if False, batches go from the longest rows to the shortest.
            drop_longer_than: drop the rows whose source or target has more tokens than this.

        Raises:
            DataError: there are fewer rows than workers.
            SettingsError: ``max_tokens`` or ``worker`` is out of range.
        """
        if max_tokens < 1:
            raise out_of_range_error("max_tokens", max_tokens, "at least 1", "4096 is usual")
        if not 0 <= worker < workers:
            raise out_of_range_error("worker", worker, f"0 to {workers - 1}", "pass this worker's rank")
        longest = np.asarray(lengths, dtype=np.int64)
        longest = longest.max(axis=1) if longest.ndim == 2 else longest
        rows = np.arange(len(longest))
        if drop_longer_than is not None:
            rows = rows[longest <= drop_longer_than]
        self.left_out = len(longest) - len(rows)
        if len(rows) < workers:
            raise DataError(
                f"the number of training pairs is {len(rows)} ({self.left_out} longer ones were left out)",
                f"each of {workers} workers needs at least one pair in every step",
                "give more pairs, or start fewer workers",
            )
        self.worker = worker
        self.workers = workers
        self.seed = seed
        self.shuffle = shuffle
        self.epoch = 0
        self._rows: IntArray = rows
        self._lengths: IntArray = longest[rows]
        self._steps = _split_rows_into_global_batches(np.sort(self._lengths)[::-1], max_tokens, workers)

    def set_epoch(self, epoch: int) -> None:
        """Set the epoch, which seeds the shuffle of the next iteration."""
        self.epoch = epoch

    def __len__(self) -> int:
        """Return the number of batches in an epoch, which is the same for all epochs and workers."""
        return len(self._steps)

    def __iter__(self) -> Iterator[list[int]]:
        generator = np.random.default_rng((self.seed, self.epoch))
        count = len(self._rows)
        drawn = generator.permutation(count) if self.shuffle else np.arange(count)
        # A stable sort keeps rows of equal length in their shuffled order.
        order = drawn[np.argsort(-self._lengths[drawn], kind="stable")]
        steps = self._shuffle_steps(generator) if self.shuffle else self._steps
        for start, end in steps.tolist():
            yield self._rows[order[start + self.worker : end : self.workers]].tolist()

    def _shuffle_steps(self, shared: np.random.Generator) -> IntArray:
        return shared.permutation(self._steps)


class MixedLengthBatchSampler(TokenBudgetBatchSampler):
    """The same batches, in an order of each worker's own: a step mixes lengths, as in arXiv 2410.11998."""

    def _shuffle_steps(self, shared: np.random.Generator) -> IntArray:
        return shared.spawn(self.workers)[self.worker].permutation(self._steps)


def _split_rows_into_global_batches(descending_lengths: IntArray, max_tokens: int, workers: int) -> IntArray:
    """Split rows sorted by length into global batches that fit ``max_tokens`` per worker and have at least
    ``workers`` rows.

    Return each one's start and end row, ``[steps, 2]``.
    """
    fits = np.maximum(max_tokens // np.maximum(descending_lengths, 1), 1).tolist()
    rows = len(fits)
    starts = [0]
    while starts[-1] + workers * fits[starts[-1]] < rows:
        starts.append(starts[-1] + workers * fits[starts[-1]])
    ends = [*starts[1:], rows]
    if rows - starts[-1] < workers:
        # Fill the last step from the previous one. If that has only one row per worker, repeat its rows.
        starts[-1] = rows - workers
        if fits[starts[-2]] > 1:
            ends[-2] = starts[-1]
    return np.stack([np.array(starts, np.int64), np.array(ends, np.int64)], axis=1)


def _make_too_little_text_error(
    split: str, contexts: int, min_contexts: int, block_size: int, workers: int
) -> DataError:
    return DataError(
        f"the {split} text makes {contexts} contexts of {block_size} tokens",
        f"one step of {workers} worker{'s' if workers > 1 else ''} takes {min_contexts}",
        "give more text, or lower --batch_size, --block_size or the number of workers",
    )
