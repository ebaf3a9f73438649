"""Record which text of the Hub cached tokens came from, so that they load without its download.

A token cache is named by the text's fingerprint, which only the downloaded text has. So the cache's folder
also holds ``source-FLAGS-COMMIT/``, with that fingerprint and a copy of the tokenizer.
"""

from __future__ import annotations

import json
import logging
import time
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, cached_property, partial
from pathlib import Path
from typing import Any

from hf_decentral.errors import DataError
from hf_decentral.tools.text import hub, packing
from hf_decentral.tools.text.corpus import Corpus, open_corpus
from hf_decentral.tools.text.readers import read_json_object
from hf_decentral.tools.text.token_files import USUAL_TOKENIZER, TokenFiles, find_token_files
from hf_decentral.tools.text.tokenizer import load_tokenizer

logger = logging.getLogger(__name__)

_TokenizedText = tuple[Corpus, Any, packing.PackedTokens]
_RECORD = "source.json"
_ANY_COMMIT = "?" * 40


@dataclass(frozen=True)
class TextSource:
    """The arguments of ``load_text`` that determine a dataset's tokens, and where they are cached."""

    dataset: str | None
    tokenizer: str
    text_column: str
    validation_fraction: float
    paper_protocol: bool
    cache_dir: str | None

    @cached_property
    def token_files(self) -> TokenFiles | None:
        """The dataset's files, if it holds tokens already."""
        return find_token_files(self.dataset, self._trains_tokenizer)

    def load_tokenizer(self, corpus: Corpus) -> Any:
        """Load the tokenizer, or train it on ``corpus``."""
        return load_tokenizer(self.tokenizer, corpus, self.validation_fraction, self.cache_dir)

    def load_tokens(self, revision: str | None) -> _TokenizedText:
        """Return the corpus, its tokenizer and its tokens. Download and tokenize it, unless they exist."""
        if self.token_files:
            return self._map_token_files(self.token_files, revision)
        if recorded := self._load_recorded_tokens(revision):
            return recorded
        corpus = self._open_corpus(revision)
        tokenizer = self.load_tokenizer(corpus)
        folder = self._get_token_folder(corpus, tokenizer)
        tokens = packing.tokenize_and_cache_corpus(
            corpus, tokenizer, self.validation_fraction, self.cache_dir
        )
        self._write_record(corpus, tokenizer, folder)
        return corpus, tokenizer, tokens

    def download(self, revision: str | None) -> None:
        """Download what tokenizing needs, unless the tokens exist."""
        if self.token_files:
            self._map_token_files(self.token_files, revision)
        elif self._load_recorded_tokens(revision) is None:
            corpus = open_corpus(self.dataset, self.text_column, revision=revision)
            if not self._trains_tokenizer:
                self.load_tokenizer(corpus)

    def _map_token_files(self, files: TokenFiles, revision: str | None) -> _TokenizedText:
        hub.check_revision_applies(self.dataset, revision)
        corpus = Corpus(str(self.dataset), "", lambda skip: iter(()))
        name = self.tokenizer
        if self._trains_tokenizer:
            name = USUAL_TOKENIZER
            logger.info(
                "%s holds tokens, which are taken for GPT-2's; --tokenizer names others", self.dataset
            )
        tokenizer = load_tokenizer(name, corpus, self.validation_fraction)
        return corpus, tokenizer, packing.PackedTokens(*files.map(len(tokenizer), self.validation_fraction))

    def _open_corpus(self, revision: str | None) -> Corpus:
        corpus = open_corpus(self.dataset, self.text_column, revision=revision)
        return corpus.hold_out_random_documents(self.validation_fraction) if self.paper_protocol else corpus

    def _get_token_folder(self, corpus: Corpus, tokenizer: Any) -> Path:
        return packing.get_token_folder(corpus, tokenizer, self.validation_fraction, self.cache_dir)

    def _write_record(self, corpus: Corpus, tokenizer: Any, token_folder: Path) -> None:
        """Add the record to complete tokens of a Hub dataset."""
        if corpus.commit is None:
            return

        def write(folder: Path) -> None:
            tokenizer.save_pretrained(str(folder))
            about = {name: getattr(corpus, name) for name in ("commit", "fingerprint", "size")}
            about |= {"has_held_out": corpus.held_out is not None, "time": time.time()}
            (folder / _RECORD).write_text(json.dumps(about))

        with suppress(DataError):  # a read-only cache still serves those who have the download
            record = token_folder / self._get_record_name(corpus.commit)
            packing.build_cache_once(record, write, lambda folder: bool(_read_record(folder)))

    def list_records(self, commit: str | None) -> list[Path]:
        """Return the folders of the records of complete tokens, newest first; of all commits for None."""
        tokens = packing.get_cache_root(self.cache_dir) / "tokens"
        records = [
            folder
            for folder in tokens.glob(f"*/{self._get_record_name(commit or _ANY_COMMIT)}")
            if _read_record(folder) and packing.is_token_cache_complete(folder.parent)
        ]
        return sorted(records, key=lambda folder: _read_record(folder)["time"], reverse=True)

    def _load_recorded_tokens(self, revision: str | None) -> _TokenizedText | None:
        name = hub.get_hub_id(self.dataset)
        if name is None or not self.list_records(None):
            return None
        commit = hub.find_commit(name, revision)
        if revision and commit is None:
            return None  # opening the text reports that
        for folder in self.list_records(commit):
            corpus = self._build_lazy_corpus(_read_record(folder))
            if (tokenizer := self._load_recorded_tokenizer(corpus, folder)) is not None:
                if commit is None:
                    logger.warning(
                        "The Hub does not answer; using the tokens of %s at %s", name, corpus.commit
                    )
                return corpus, tokenizer, packing.map_tokens(folder.parent)
        return None

    @property
    def _trains_tokenizer(self) -> bool:
        return self.tokenizer.startswith("bpe:")

    def _get_record_name(self, commit: str) -> str:
        flags = packing.make_cache_key(
            dataset=hub.get_hub_id(self.dataset),
            config=(self.dataset or "").partition(":")[2],
            tokenizer=self.tokenizer,
            column=self.text_column,
            fraction=self.validation_fraction,
            paper_protocol=self.paper_protocol,
        )
        return f"source-{flags}-{commit}"

    def _build_lazy_corpus(self, record: dict[str, Any]) -> Corpus:
        """Return the recorded corpus, which downloads its text only if someone reads the documents."""
        open_text = cache(partial(self._open_corpus, record["commit"]))
        return Corpus(
            str(self.dataset),
            record["fingerprint"],
            lambda skip: open_text().documents(skip),
            (lambda: open_text().iter_valid_documents(self.validation_fraction))
            if record["has_held_out"]
            else None,
            record["size"],
            record["commit"],
        )

    def _load_recorded_tokenizer(self, corpus: Corpus, record_folder: Path) -> Any:
        """Return the tokenizer of recorded tokens; None if the tokenizer of that name has changed since."""
        if not self._trains_tokenizer:
            try:
                named = self.load_tokenizer(corpus)
                return named if self._get_token_folder(corpus, named) == record_folder.parent else None
            except DataError:
                logger.warning("The tokenizer %r cannot be loaded; using %s", self.tokenizer, record_folder)
        return load_tokenizer(str(record_folder), corpus, self.validation_fraction)


def _read_record(folder: Path) -> dict[str, Any]:
    """Return a folder's record; empty if it is missing or damaged."""
    return read_json_object(folder / _RECORD) or {}
