"""Load a pretraining dataset, tokenize it once, and give each worker its own batches."""

from __future__ import annotations

import logging
from dataclasses import dataclass, replace
from fractions import Fraction
from functools import cached_property
from typing import Any

from hf_decentral.errors import out_of_range_error
from hf_decentral.tools.text import encoding, packing
from hf_decentral.tools.text.batches import (
    PackedSequenceBatches,
    RandomOffsetBatches,
    StreamBatches,
    StridedBatches,
    StridedOffsetBatches,
    make_validation_batches,
    read_validation_tokens,
)
from hf_decentral.tools.text.corpus import Corpus, open_corpus
from hf_decentral.tools.text.sources import TextSource
from hf_decentral.tools.text.token_files import TokenShards

logger = logging.getLogger(__name__)

STREAM_VALIDATION_CONTEXTS = 1024  # where all are asked for


@dataclass(frozen=True)
class TextData:
    """A pretraining corpus with its tokenizer, from which workers draw batches."""

    corpus: Corpus
    tokenizer: Any
    fraction: float  # of the documents held out for validation, where the dataset has no split for it
    packed: packing.PackedTokens | None  # all tokens, mapped from the cache; None: the text is streamed
    random_offsets: bool = False
    # A stream without a validation split holds out this many tokens at its start. With None, as in older
    # runs, it holds out evenly spaced documents, and every worker reads all files.
    validation_tokens: int | None = 1 << 20

    @cached_property
    def stream(self) -> Corpus:
        """The corpus as it is streamed, with its validation documents held out."""
        if self.validation_tokens is None:
            return replace(self.corpus, files=())

        def count_tokens(text: str) -> int:
            return sum(map(len, packing.tokenize([text], self.tokenizer)))

        return self.corpus.hold_out_first_documents(self.validation_tokens, count_tokens, self.fraction)

    def check_tokenizer_knows_text(self) -> None:
        """Raise DataError if the tokenizer would drop letters from many words of the text."""
        unknown = self.tokenizer.unk_token_id
        if unknown in (None, self.tokenizer.eos_token_id):  # a byte-level BPE has no token for that
            return
        if self.packed is not None and isinstance(self.packed.train, TokenShards):  # there is no text
            return
        # Cached tokens often settle it, and their text may have to be downloaded again.
        if self.packed is not None and (self.packed.train[:1_000_000] == unknown).mean() < 0.01:
            return
        encoding.check_tokenizer_knows_texts(
            self.corpus.documents(0),
            self.tokenizer,
            repr(self.corpus.name),
            "give a --tokenizer that knows the language, or bpe:SIZE to train one on the text",
        )

    def make_train_batches(
        self, block_size: int, batch_size: int | Fraction, *, worker: int = 0, workers: int = 1, seed: int = 0
    ) -> PackedSequenceBatches | StreamBatches:
        """Return an endless iterator of this worker's training batches. With a fractional ``batch_size``,
        batches vary in size and have that mean.

        Raises:
            DataError: there is too little text for one global batch.
        """
        if self.packed is not None:
            kind: type[PackedSequenceBatches]
            if isinstance(self.packed.train, TokenShards):
                kind = StridedOffsetBatches if self.random_offsets else StridedBatches
            else:
                kind = RandomOffsetBatches if self.random_offsets else PackedSequenceBatches
            return kind(self.packed.train, block_size, batch_size, worker=worker, workers=workers, seed=seed)
        return StreamBatches(
            self.stream, self.tokenizer, self.fraction, (batch_size, block_size), worker, workers
        )

    def make_validation_batches(
        self, block_size: int, batch_size: int, *, worker: int = 0, workers: int = 1, limit: int = 0
    ) -> list[Any]:
        """Return this worker's share of the validation batches.

        ``limit`` caps the number of sequences over all workers. A limit of 0 takes all sequences, or 1,024 if
        the dataset is streamed.
        """
        if self.packed is not None:
            tokens = self.packed.valid
        else:
            limit = limit or STREAM_VALIDATION_CONTEXTS
            tokens = read_validation_tokens(self.stream, self.tokenizer, self.fraction, limit * block_size)
        return make_validation_batches(
            tokens, block_size, batch_size, worker=worker, workers=workers, limit=limit
        )


def load_text(
    dataset: str | None = None,
    tokenizer: str = "bpe:2048",
    *,
    text_column: str = "text",
    validation_fraction: float = 0.05,
    streaming: bool = False,
    cache_dir: str | None = None,
    paper_protocol: bool = False,
    revision: str | None = None,
) -> TextData:
    """Find a dataset, load or train its tokenizer, and tokenize it (once: the result is cached).

    The cached tokens of a dataset on the Hub load without its download.

    Args:
        dataset: a file or folder of text or tokens, a name on the hub, or None for a small bundled text.
        tokenizer: a name on the hub, a folder, or ``bpe:SIZE``.
        text_column: the column, or JSON key, that holds the text.
        validation_fraction: share of the documents to hold out where the dataset has no split for it.
        streaming: tokenize while training, and keep nothing on disk.
        cache_dir: where to keep tokenizers and tokens; the default is in the Hugging Face cache.
        paper_protocol: hold out random documents, and start contexts at random offsets.
        revision: a commit, branch or tag of a dataset on the hub; None: the latest.

    Raises:
        DataError: the text or the tokenizer cannot be loaded.
        SettingsError: ``validation_fraction`` is out of range.
    """
    if not 0.0 < validation_fraction <= 0.5:
        raise out_of_range_error(
            "--validation_fraction", validation_fraction, "more than 0 and at most 0.5", "0.05 is usual"
        )
    source = TextSource(dataset, tokenizer, text_column, validation_fraction, paper_protocol, cache_dir)
    if streaming and not source.token_files:
        corpus = open_corpus(dataset, text_column, streaming=True, revision=revision)
        if paper_protocol:
            logger.warning("a stream is read in order, so --paper_protocol has no effect with --streaming")
        return TextData(corpus, source.load_tokenizer(corpus), validation_fraction, None, paper_protocol)
    corpus, loaded, packed = source.load_tokens(revision)
    return TextData(corpus, loaded, validation_fraction, packed, paper_protocol)
