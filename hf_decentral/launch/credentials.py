"""Recognize the files and arguments that hold a credential, which must not reach a stranger unasked."""

from __future__ import annotations

import codecs
import os
import re
from collections.abc import Iterator, Sequence
from functools import cache, lru_cache
from itertools import pairwise, starmap
from pathlib import Path

from hf_decentral.launch.named_values import DOCSTRING, LOGIN, SUFFIXES, NamedValue, list_named_values

_COPY = re.compile(
    r" \(\d+\)| - copy| copy|\.(bak|old|orig)$|(?<=\.txt)\.txt$|~$"
)  # as browsers and people add
_NAMES = re.compile(
    r".+\.(env|p12|pfx|jks)|env(\.(local|dev|prod)\w*)?|_?netrc|pgpass|kaggle\.json|rclone\.conf|stored_tokens"
)
# A token counts only beside a service's name, since tokenizers have them too. No source file counts.
_SMALL_FILES_NAMES = re.compile(
    r"((.*[-_. ])?(secrets?|credentials?|creds|(api|access|secret|wandb|openai)[-_]?keys?)|passwords?|rootkey"
    r"|((.*[-_. ])?(hf|hub|huggingface|wandb|git\w*|api|access|auth|bot|my|read|write)[-_. ]?)?token"
    r"|client_secret.*|service[-_]?account.*)(\.(txt|json|ya?ml|toml|ini|cfg|conf|csv|pickle))?(?<!passwords\.csv)"
)
# With the key's first characters, so that code which only names the header is no key.
_KEY = re.compile(rb"PRIVATE KEY( BLOCK)?-----(\s|\\[rn])+([\w+/]{20}|[\w-]+: )|^PuTTY-User-Key-File")
# The services that detect-secrets lacks. In JSON, a line begins after the letter of "\n".
_TOKEN = re.compile(
    r"(?:\b|(?<=\\n))(?:(?:hf_|api_org_|gsk_|rpa_|KGAT_)([A-Za-z0-9]{32,})\b"
    r"|(?:sk-|AIza|github_pat_|wandb_v1_)([\w-]{32,}))"
)
_NO_TOKENS = ("Basic Auth", "Private Key", "Public IP")  # among the scanner's kinds of secret
_LONG_WORD = re.compile(rb"[\w+/=-]{20,}")
_ONLY_KEY = re.compile(rb"(?=.*\d)(?=.*[A-Za-z])[\w+/-]{32,200}=*")
# A checksum or a commit looks like a key, as in refs/main of a downloaded model.
_CHECKSUM_PATHS = re.compile(r"(^|/)refs/|(sha\d*|md5|hash|sums?|commit|rev(ision)?|version|etag)(\.txt)?$")
_SENTENCES = re.compile(rb"([A-Z][a-z']*(,?\s+[A-Za-z][a-z']*){2,}[.!?]\s*)+")
# These match a name's words, joined by "_". What follows a secret's noun may make it a mere reference.
_PASSWORD_NAME = re.compile(
    r"(.*pass(word|wd|phrase)s?|(.*_)?(api|access|secret|private|wandb)_?keys?"
    r"|(.*_)?(hf|hub|huggingface|wandb|git[a-z]*|api|access|auth|bot)_?token)(_.*)?|(.*_)?secret"
)
_REFERENCE = re.compile(
    r".*_(env|var(iable)?|name|id|file|path|dir|url|header|field|param|flag|ref|prompt|pattern|type|label)s?"
    r"|.*_(regex|prefix)|(.*_)?cache_key"
)
_SHORT_PASSWORD_NAME = re.compile(r"(.*_)?(pass|pwd?)")  # which a forward pass and a folder have too
_KEY_NAME = re.compile(r"(.*_)?(key|token|secret|login|authorization|bearer)(_.*)?")  # as tokenizers have too
_WORD = re.compile(r"[\w+-]+")
_WORD_OF_NAME = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")
_HARMLESS_VALUES = re.compile(r"(?i)|true|false|yes|no|none|null|empty|\d{1,3}|--.*|\$.*|<secret:\w+>")
# Templates, paths, a vocabulary's numbers, the names of variables, and what manuals write.
_NO_PASSWORD = re.compile(
    r".{,3}|\d{,5}|[-<{/~\[].*|\.\.?/.*|.*/.*\.[a-z]+|\$[({].*|\$([A-Z\d_]+|[a-z_]+)|%(\(.*|\w+%)|[A-Z]{,8}"
    r"|[A-Z]+(_[A-Z]+)+|(?P<one>.)(?P=one)+|(?i:.*(x{4}|\*{3}|\.{3}).*|your.*|dummy|example|value|change.?me|test)"
    r"|(?i:true|false|none|null|empty)"
)
_APP_PASSWORD = re.compile(r"([a-z]{4} ){3}[a-z]{4}")  # the one kind that has spaces, from Google
_PASSWORD_IN_URL = re.compile(r"://[^\s/:@]*:([^\s/@$][^\s/]*)@")
# What a shell or a library parses out of a text: NAME=value, name = "value", --name value, Bearer value.
_SETTING_IN_TEXT = re.compile(
    r"(?<![\w.-])(?=([\w.-]++)(=|[\"']?\]?\s*[:?]?[:=]\s*(?=[\"'])| )([\"']?)([^\s\"'`,;&()\[\\]++)(?![(\[]))"
)
_SETTING_IN_LINE = re.compile(r"(?m)^[ \t]*([\w.-]++)[ \t]*[:?]?[:=][ \t]*(\S+)[ \t]*(?:#.*)?\r?$")
_EXAMPLE = re.compile(r"(?m)^\s*(>>>|\.\.\.) .*")
_COMMENT = re.compile(r"#.*")
_PLACEHOLDER = re.compile(r"<secret:(\w+)>")
DATA_SUFFIXES = (".jsonl", ".csv", ".tsv", ".parquet", ".arrow")
# Files for a shell, a scheduler or a person. Those of make, Docker and their like are named "...file".
_SHELL_NAMES = re.compile(
    r".*\.((ba|z|k|t?c|fi)?sh|ps1|bat|cmd|mk|sbatch|slurm|pbs|lsf|sge|q?sub|job|ipynb|out|err|[oe]\d{3,})"
    r"|.*\.log(\.\d+)?|(.*[-_.])?logs?\.txt|(.*\.)?((gnu)?make|docker|container|just|jenkins|vagrant)file(\..*)?"
)
_SHELL_START = re.compile(rb"#!(?!.*python)|#(SBATCH|PBS|BSUB)")
_SHORTEST_PASSWORD = 6
_FEWEST_CHARACTERS = 8
_LONGER_THAN_A_WORD = 16
_ALPHANUMERIC_TO_A = re.sub(rb"[A-Za-z0-9]", b"a", bytes(range(256)))
_BLOB = re.compile(r"(?<![\w+/=-])[\w+/=-]{2000,}")  # such as a notebook's picture, which is slow to scan
_START_BYTES = 256
_SMALL = 1 << 12
_LARGEST_KEY = 1 << 15
_LARGEST_SETTINGS = 1 << 20
_LARGEST_CODE = 1 << 25


def is_for_shell(path: str | Path) -> bool:
    """Return whether a file is a shell script, a job file, a notebook or a log, which Python seldom reads."""
    name = _get_original_name(path)
    if name.endswith(SUFFIXES):
        return False
    with open(path, "rb") as file:
        return bool(_SHELL_NAMES.fullmatch(name) or _SHELL_START.match(file.read(_START_BYTES)))


def is_credential(path: str | Path) -> bool:
    """Return whether a file's name or content looks like a key, token or password."""
    name = _get_original_name(path)
    if _NAMES.fullmatch(name):
        return True
    content = _read_content(path)
    if os.path.getsize(path) <= _SMALL:
        text = content.strip()
        if _SMALL_FILES_NAMES.fullmatch(name) and not _belies_name(name, text):
            return True
        if (word := _ONLY_KEY.fullmatch(text)) and _is_random(word[0].decode()):
            return holds_token(text) or not _CHECKSUM_PATHS.search(str(path).lower())
    if _KEY.search(content):
        return True
    if _holds_samples(name, content):  # which may quote a stranger's secret
        return False
    if holds_token(content):
        return True
    return _may_name_secret(content) and any(starmap(_is_secret, _iterate_settings(name, content)))


def list_texts(path: str | Path) -> list[str]:
    """Return the texts in a file of code or settings, without its comments; for a shell's file, its lines."""
    name = _get_original_name(path)
    if not (name.endswith(SUFFIXES) or is_for_shell(path)):
        return []
    text = _read_content(path).decode(errors="replace")
    values = list_named_values(text, Path(name).suffix)
    return _COMMENT.sub("", text).splitlines() if values is None else [own for key, own in values if not key]


def _get_original_name(path: str | Path) -> str:
    return _COPY.sub("", os.path.basename(path).lower())


def _read_content(path: str | Path) -> bytes:
    """Return a file's content, or nothing if one of its kind and size can only be data."""
    name = _get_original_name(path)
    largest = _LARGEST_SETTINGS if name.endswith((*SUFFIXES, ".md")) else _LARGEST_KEY
    if is_for_shell(path) or name.endswith(".py") or "config" in name:
        largest = _LARGEST_CODE
    with open(path, "rb") as file:  # also a large one, to find out that it is unreadable
        content = file.read() if os.path.getsize(path) <= largest else b""
    return content.replace(b"\0", b"").lstrip(codecs.BOM_UTF8 + codecs.BOM_UTF16)  # Windows saves in UTF-16


def _holds_samples(name: str, content: bytes) -> bool:
    if name.endswith(DATA_SUFFIXES):
        return True
    if len(content) <= _SMALL or "config" in name or _SHELL_NAMES.fullmatch(name):
        return False
    is_list = content.lstrip().startswith(b"[") or b"}\n{" in content.replace(b"\r", b"")
    return name.endswith(".txt") or (name.endswith(".json") and is_list)


def _may_name_secret(content: bytes) -> bool:
    """Return False if no word of a file could name a secret. That is much quicker than parsing it."""
    text = content.decode(errors="replace")
    words = set(_WORD.findall(text))
    long_words = (word for word in words if len(word) >= _LONGER_THAN_A_WORD)
    has_key = any(_is_random(word) and _has_letter_and_digit(word) for word in long_words)
    return has_key or bool(_PASSWORD_IN_URL.search(text)) or any(map(_may_name_password, words))


@lru_cache(maxsize=1 << 16)
def _may_name_password(word: str) -> bool:
    return bool(LOGIN.fullmatch(word)) or _is_named_secret(word, "a1" * _SHORTEST_PASSWORD)


def _iterate_settings(name: str, content: bytes) -> Iterator[NamedValue]:
    """Yield a file's named values, also those inside its texts and comments."""
    text = content.decode(errors="replace")
    suffix = ".json" if name.endswith(".ipynb") else Path(name).suffix
    values = list_named_values(text, suffix)
    if values is None:
        values = [("", text), *_SETTING_IN_LINE.findall(text)]
    elif suffix != ".json":
        values += [("", comment) for comment in _COMMENT.findall(text)]
    for key, value in values:
        if key == DOCSTRING:
            value = _EXAMPLE.sub("", value)
        elif key:
            yield key, value
            continue
        yield from (("password", found) for found in _PASSWORD_IN_URL.findall(value))
        for inner_key, separator, quote, word in _SETTING_IN_TEXT.findall(value):
            # Otherwise the word may be a variable, or belong to a sentence.
            is_literal = separator != " " and (quote or inner_key.isupper())
            is_argument = separator != " " or inner_key.startswith("--") or _is_random(word)
            if is_literal or (is_argument and _has_letter_and_digit(word)):
                yield inner_key, word


def _is_secret(name: str, value: str) -> bool:
    """Return whether a text in a file, which is given to this name, looks like a password or a key."""
    if not _is_named_secret(name, value) or _NO_PASSWORD.fullmatch(value):
        return False
    if " " in value:
        return bool(_APP_PASSWORD.fullmatch(value))
    has_digit = any(map(str.isdigit, value))
    is_a_name = value.isidentifier() and (value.isupper() or (value.islower() and not has_digit))
    if is_a_name and _PASSWORD_NAME.fullmatch(_join_words(value)):
        return False
    # A service's keys are no words, unlike the "ollama" that a local server takes.
    is_chosen_by_user = any(word in name.lower() for word in ("pass", "pw", "secret"))
    return is_chosen_by_user or has_digit or len(value) >= _LONGER_THAN_A_WORD


def _is_named_secret(name: str, value: str) -> bool:
    """Return whether a name is that of a secret. For an ambiguous name, the value must look like one."""
    words = _join_words(name)
    if _REFERENCE.fullmatch(words):
        return False
    if _PASSWORD_NAME.fullmatch(words):
        return True
    if _SHORT_PASSWORD_NAME.fullmatch(words):
        return _has_letter_and_digit(value) and "_" not in value and len(value) >= _SHORTEST_PASSWORD
    is_key = _KEY_NAME.fullmatch(words) and _LONG_WORD.search(value.encode(errors="replace"))
    return (
        bool(is_key) and _is_random(value) and _has_letter_and_digit(value) and not value.endswith("EXAMPLE")
    )


def _join_words(name: str) -> str:
    return "_".join(_WORD_OF_NAME.findall(name)).lower()


def _has_letter_and_digit(value: str) -> bool:
    return any(map(str.isalpha, value)) and any(map(str.isdigit, value))


def _belies_name(name: str, text: bytes) -> bool:
    """Return whether a file is a tokenizer's settings or a story, although its name suits a credential."""
    if len(text.split()) < 2 or _LONG_WORD.search(text):
        return False
    return name.startswith("token.") or ("_secret." in name and bool(_SENTENCES.fullmatch(text)))


@cache
def _list_scanners_patterns() -> list[re.Pattern[str]]:
    """Return detect-secrets' patterns for tokens. Its own search could send a token to its service."""
    from detect_secrets.core.plugins.util import get_mapping_from_secret_type_to_class  # which takes a while

    detectors: dict[str, type] = get_mapping_from_secret_type_to_class()
    of_tokens = [kind for name, kind in detectors.items() if not name.startswith(_NO_TOKENS)]
    return [pattern for kind in of_tokens for pattern in getattr(kind, "denylist", ())]


def holds_token(text: bytes) -> bool:
    """Return whether a text holds the token of a well-known service."""
    # The patterns are slow, and few lines have a word that is long enough.
    long_word = b"a" * _LONGER_THAN_A_WORD
    lines = [line for line in text.split(b"\n") if long_word in line.translate(_ALPHANUMERIC_TO_A)]
    if not lines:
        return False
    joined = b"\n".join(lines).decode("latin-1")
    found = [match[match.lastindex or 0] for match in _TOKEN.finditer(joined)]
    without_blobs = _BLOB.sub("", joined)
    found += [match[0] for pattern in _list_scanners_patterns() for match in pattern.finditer(without_blobs)]
    return any(_is_random(token) and not token.endswith("EXAMPLE") for token in found)


def list_secret_words(words: Sequence[str]) -> dict[int, str]:
    """Return the position of each word of a command that holds a token or a password, with its flag or ""."""
    found = {}
    for index, (previous, word) in enumerate(pairwise(["", *words])):
        name, equals, value = word.partition("=")
        if not (equals and re.fullmatch(r"[\w.+-]+", name)):
            name = previous if re.fullmatch(r"--?[\w.-]+", previous) else ""
            value = word
        is_named = _is_named_secret(name, value)
        is_harmless = _HARMLESS_VALUES.fullmatch(value) or os.path.exists(value)
        visible = _PLACEHOLDER.sub("$", word)
        settings = _iterate_settings("", os.fsencode(visible))  # as in a whole command, or in JSON
        has_login = _PASSWORD_IN_URL.search(visible) or (value == word and any(starmap(_is_secret, settings)))
        if (is_named and not is_harmless) or has_login or holds_token(os.fsencode(word)):
            found[index] = "" if holds_token(os.fsencode(name)) else name
    return found


def hide_secrets(words: Sequence[str], names: Sequence[str]) -> list[str]:
    """Return a command with ``<secret:NAME>`` for the values of these variables, so that it may be stored."""
    hidden = list(words)
    suspects = list_secret_words(words)
    for name in names:
        value = os.environ.get(name, "")
        for index, word in enumerate(words):
            # A short value, such as a user's name, may also be an ordinary word or part of a path.
            is_whole_value = len(value) >= _FEWEST_CHARACTERS and value in (word, word.partition("=")[2])
            if value and (is_whole_value or index in suspects):
                hidden[index] = hidden[index].replace(value, f"<secret:{name}>")
    return hidden


def mask_secrets(words: Sequence[str]) -> list[str]:
    """Return a command for a report, which the user may show to others."""
    masked = list(words)
    for index, name in list_secret_words(words).items():
        masked[index] = f"{name}=<secret>" if words[index].startswith(f"{name}=") else "<secret>"
    return masked


def reveal_secrets(words: Sequence[str]) -> list[str]:
    """Return the command that :func:`hide_secrets` was given."""
    return [_PLACEHOLDER.sub(lambda found: os.environ.get(found[1], found[0]), word) for word in words]


def expand_secrets_in_shell(line: str) -> str:
    """Return a shell's line that reads the hidden values from their variables. Its words are in quotes."""
    return _PLACEHOLDER.sub(lambda found: f"'\"${found[1]}\"'", line)


def _is_random(token: str) -> bool:
    """Return whether a token is neither a placeholder such as ``hf_xxx``, nor words joined by dashes."""
    longest = max(re.split(r"[-_/]", token), key=len)
    return len(longest) >= _LONGER_THAN_A_WORD and len(set(longest)) >= _FEWEST_CHARACTERS
