"""Tokenize sentence pairs for a seq2seq model, and measure their lengths.

The tokenizers of mBART, NLLB and M2M100 have language codes, and need those of the source and the target.
"""

from __future__ import annotations

import logging
import re
from typing import Any

import numpy as np
import numpy.typing as npt

from hf_decentral.errors import SettingsError, out_of_range_error
from hf_decentral.tools.text import packing, pair_cache
from hf_decentral.tools.text.languages import identify_language

logger = logging.getLogger(__name__)

# de_DE and en_XX of mBART, deu_Latn of NLLB, whose tokenizer lists them among its special tokens only.
_LANGUAGE_CODE = re.compile(r"[a-z]{2,3}_[A-Z][A-Za-z]+")


def set_languages(tokenizer: Any, source_lang: str, target_lang: str) -> None:
    """Set the source and target language of a multilingual tokenizer. Other tokenizers are left unchanged.

    Args:
        tokenizer: any tokenizer of transformers; changed in place.
        source_lang, target_lang: the tokenizer's own codes (``de_DE``), or any other code or name of a
            language that has only one there (``de`` or ``German`` with mBART).

    Raises:
        SettingsError: the tokenizer does not know the language.
    """
    if _get_language_ids(tokenizer):
        tokenizer.src_lang = _resolve_language_code(tokenizer, source_lang)
        tokenizer.tgt_lang = _resolve_language_code(tokenizer, target_lang)


def get_language_id(tokenizer: Any, language: str) -> int | None:
    """Return the token id that starts a sentence in ``language``, or None if the tokenizer has no languages.

    It is the ``forced_bos_token_id`` of a generation, or mBART's ``decoder_start_token_id``.

    Raises:
        SettingsError: the tokenizer does not know the language.
    """
    codes = _get_language_ids(tokenizer)
    return codes[_resolve_language_code(tokenizer, language)] if codes else None


def has_language_codes(tokenizer: Any) -> bool:
    """Return whether a tokenizer marks each sentence with its language, as those of mBART and NLLB do."""
    return bool(_get_language_ids(tokenizer))


def _get_language_ids(tokenizer: Any) -> dict[str, int]:
    numbers = getattr(tokenizer, "lang_code_to_id", None)
    if numbers or not hasattr(tokenizer, "src_lang"):
        return dict(numbers or {})
    codes = [token for token in tokenizer.all_special_tokens if _LANGUAGE_CODE.fullmatch(token)]
    return dict(zip(codes, tokenizer.convert_tokens_to_ids(codes), strict=True))


def _resolve_language_code(tokenizer: Any, language: str) -> str:
    codes = sorted(_get_language_ids(tokenizer))
    regions = [code for code in codes if code.split("_")[0] == language]
    if not regions and (wanted := identify_language(language)):
        regions = [code for code in codes if identify_language(code) == wanted]
    if language in codes or len(regions) == 1:
        return language if language in codes else regions[0]
    near = regions or [code for code in codes if code[:2] == language[:2].lower()]
    raise SettingsError(
        f"{type(tokenizer).__name__} does not know the language {language!r}",
        f"expected one of its {len(codes)} language codes",
        f"similar codes are {', '.join(near[:5])}" if near else "look at the model's card for its languages",
    )


def tokenize_pairs(
    pairs: Any,
    tokenizer: Any,
    *,
    max_source_length: int = 256,
    max_target_length: int = 256,
    source_lang: str | None = None,
    target_lang: str | None = None,
    prefix: str = "",
) -> Any:
    """Tokenize pairs for a seq2seq model, and cache the result unless the pairs are in memory.

    Sentences that are too long are truncated but keep their eos token, and their number is logged.

    Args:
        pairs: one split of `load_pairs`.
        tokenizer: any seq2seq tokenizer of transformers; its languages are set in place.
        max_source_length, max_target_length: token limits, eos included; at most the model's positions.
        source_lang, target_lang: for multilingual tokenizers (`set_languages`); others do not need them.
        prefix: prepended to each source, as T5 expects: ``"translate English to German: "``.

    Returns:
        A dataset with ``input_ids``, ``attention_mask`` and ``labels``, not padded.

    Raises:
        SettingsError: an unknown language, or a length that leaves no room for a token.
    """
    if source_lang is not None and target_lang is not None:
        set_languages(tokenizer, source_lang, target_lang)
    longest = {"max_source_length": max_source_length, "max_target_length": max_target_length}
    least = tokenizer.num_special_tokens_to_add() + 1
    for name, length in longest.items():
        if length < least:
            raise out_of_range_error(name, length, f"at least {least}", "256 is enough for most sentences")
    settings: dict[str, Any] = {"prefix": prefix, **longest}
    # A tokenizer pickles differently after use, so the fingerprint of `datasets` would miss the cache.
    key = {"form": 2, "tokenizer": _fingerprint_tokenizer(tokenizer), **settings}
    encoded = pair_cache.map_once(pairs, _tokenize_batch, key, tokenizer=tokenizer, **settings)
    cut = pair_cache.compute_once(encoded, _count_truncated, {"value": "truncated pairs"})
    if cut:
        limits = f"{max_source_length} source or {max_target_length} target tokens"
        logger.warning("%d of %d pairs are longer than %s and were truncated", cut, len(encoded), limits)
    return encoded.remove_columns("cut")


def get_token_counts(encoded: Any) -> npt.NDArray[np.int64]:
    """Return the source and target token counts ``[N, 2]`` of an encoded dataset, eos included."""
    import pyarrow.compute as compute

    counts = [
        np.stack([compute.list_value_length(batch[name]) for name in ("input_ids", "labels")], axis=1)
        for batch in encoded.select_columns(["input_ids", "labels"]).with_format("arrow").iter(10_000)
    ]
    return np.concatenate([np.zeros((0, 2), dtype=np.int64), *counts]).astype(np.int64)


def _count_truncated(encoded: Any) -> int:
    return sum(sum(batch["cut"]) for batch in encoded.select_columns("cut").iter(10_000))


def _fingerprint_tokenizer(tokenizer: Any) -> str:
    backend = getattr(tokenizer, "backend_tokenizer", None)
    if backend is not None:  # clear the state of the last call; every call sets its own
        backend.no_truncation()
        backend.no_padding()
    languages = getattr(tokenizer, "src_lang", None), getattr(tokenizer, "tgt_lang", None)
    split = getattr(tokenizer, "split_special_tokens", False)
    return f"{packing.fingerprint_tokenizer(tokenizer)} {languages} {split}"


def _tokenize_batch(
    batch: dict[str, list[str]], tokenizer: Any, prefix: str, max_source_length: int, max_target_length: int
) -> dict[str, list[Any]]:
    texts = {"text": [prefix + text for text in batch["source"]], "text_target": batch["target"]}
    # Tokenize without truncation first, to count the rows that are too long.
    whole = tokenizer(**texts, verbose=False)
    cut: set[int] = set()
    for side, name, length in (
        ("text", "input_ids", max_source_length),
        ("text_target", "labels", max_target_length),
    ):
        long = [row for row, tokens in enumerate(whole[name]) if len(tokens) > length]
        if long:
            again = {side: [texts[side][row] for row in long]}
            short = tokenizer(**again, truncation=True, max_length=length)["input_ids"]
            for row, tokens in zip(long, short, strict=True):
                whole[name][row] = tokens
        cut.update(long)
    return {
        "input_ids": whole["input_ids"],
        "attention_mask": [[1] * len(tokens) for tokens in whole["input_ids"]],
        "labels": whole["labels"],
        "cut": [row in cut for row in range(len(whole["labels"]))],
    }
