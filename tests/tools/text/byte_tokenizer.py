"""A tokenizer of bytes."""

from __future__ import annotations

from typing import Any


class Bytes:
    """A tokenizer as simple as can be: bytes, and 256 for end-of-text."""

    eos_token_id = 256

    def __call__(self, texts: list[str], **_: Any) -> dict[str, list[list[int]]]:
        return {"input_ids": [list(text.encode()) for text in texts]}

    def __len__(self) -> int:
        return 257

    def get_vocab(self) -> dict[str, int]:
        return {str(k): k for k in range(257)}
