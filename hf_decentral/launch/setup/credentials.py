"""Recognize the files that hold a credential, which must not reach a stranger's machine unasked."""

from __future__ import annotations

import os
import re
from pathlib import Path

_NAMES = re.compile(
    r".+\.(env|p12|pfx|jks)|env\.(local|dev|prod)\w*|_?netrc|pgpass|kaggle\.json|rclone\.conf|stored_tokens"
)
# Not "tokens", "tokenizer" or "id_to_token", which name vocabularies; and no source file.
_SMALL_FILES_NAMES = re.compile(
    r"((.*[-_. ])?((?<!to.)token|secrets?|credentials?|creds|passwords?|(api|access)[-_]?keys?)"
    r"|client_secret.*|service[-_]?account.*)(\.(txt|json|ya?ml|toml|ini|cfg|conf|csv|pickle))?"
)
# With the key's first characters, so that code which only names the header is no key.
_KEY = re.compile(rb"PRIVATE KEY( BLOCK)?-----(\s|\\[rn])+([\w+/]{20}|[\w-]+: )|^PuTTY-User-Key-File")
_TOKEN = re.compile(
    rb"\b(?:hf_|api_org_|gh[pousr]_|rpa_|KGAT_)([A-Za-z0-9]{32,})\b"
    rb"|\b(?:sk-|AIza|github_pat_|wandb_v1_|xox[abp]-)([\w-]{35,})|\bglpat-([\w-]{20,})"
    rb"|\bAKIA([A-Z2-7]{16})\b(?<!EXAMPLE)"
)
_DATA_SUFFIXES = (".jsonl", ".csv", ".tsv", ".parquet", ".arrow")
_CODE_SUFFIXES = (".py", ".ipynb", ".sh", ".yaml", ".yml", ".toml", ".ini", ".cfg", ".md")
_FEWEST_CHARACTERS, _LONGER_THAN_A_WORD = 8, 16
_SMALL, _LARGEST_KEY, _LARGEST_CODE = 1 << 12, 1 << 15, 1 << 22


def is_credential(path: str | Path) -> bool:
    """Return whether a file's name or content looks like a key, token or password.

    Tokens are looked for in code and small files only: training data may quote those of strangers.
    """
    name, size = os.path.basename(path).lower(), os.path.getsize(path)
    if _NAMES.fullmatch(name) or (size <= _SMALL and _SMALL_FILES_NAMES.fullmatch(name)):
        return True
    is_code = name.endswith(_CODE_SUFFIXES)
    with open(path, "rb") as file:  # also a large one, to find out that it is unreadable
        content = file.read() if size <= (_LARGEST_CODE if is_code else _LARGEST_KEY) else b""
    content = content.replace(b"\0", b"")  # Windows saves in UTF-16
    may_hold_token = is_code or (size <= _SMALL and not name.endswith(_DATA_SUFFIXES))
    return bool(_KEY.search(content)) or (may_hold_token and any(map(_is_random, _TOKEN.finditer(content))))


def _is_random(token: re.Match[bytes]) -> bool:
    """Return whether a match is neither a placeholder such as ``hf_xxx``, nor words joined by dashes."""
    rest = token[token.lastindex or 0]
    return (
        len(set(rest)) >= _FEWEST_CHARACTERS
        and max(map(len, re.split(rb"[-_]", rest))) >= _LONGER_THAN_A_WORD
    )
