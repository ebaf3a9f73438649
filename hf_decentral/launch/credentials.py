"""Recognize the files and arguments that hold a credential, which must not reach a stranger unasked."""

from __future__ import annotations

import codecs
import os
import re
from collections.abc import Sequence
from functools import cache
from itertools import pairwise
from pathlib import Path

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
# Keys without a prefix, as wandb's, are known only by what stands before them.
_NAMED_KEY = re.compile(r"(?i)(?:api[-_]?key|login\(key|wandb login)[\\\"' :=]{1,6}([0-9a-f]{32,})\b")
_NO_TOKENS = ("Basic Auth", "Private Key", "Public IP")  # among the scanner's kinds of secret
_NEAR_PASSWORD = re.compile(r"(?i)(?:pass|pwd|secret|key|://)(?=([^\n]{0,200}))")
_LONG_WORD = re.compile(rb"[\w+/=-]{20,}")
_ONLY_KEY = re.compile(rb"(?=.*\d)(?=.*[A-Za-z])[\w+/-]{32,200}=*")
# A checksum or a commit looks like a key, as in refs/main of a downloaded model.
_CHECKSUM_PATHS = re.compile(r"(^|/)refs/|(sha\d*|md5|hash|sums?|commit|rev(ision)?|version|etag)(\.txt)?$")
_SENTENCES = re.compile(rb"([A-Z][a-z']*(,?\s+[A-Za-z][a-z']*){2,}[.!?]\s*)+")
# Of a flag or a variable. As among files, a token counts only beside a service's name: not --eos_token.
_SECRET_NAMES = re.compile(
    r"(?i)(.*[-_.])?((pg)?password|passwd|(client|api|app)[-_]?secret|(api|access|secret|wandb)[-_]?key"
    r"|(hf|hub|huggingface|wandb|git\w*|api|access|auth)[-_]?token)"
)
# With any other service's name, the value must also look random.
_LONG_SECRET = re.compile(
    r"(?i)-*(token|secret)=[\w+/=.-]{20,}|.*[-_](token|secret|key)=[\w+/=.-]*(?=[a-z]*\d)[a-z\d]{20}[\w+/=.-]*"
)
_HARMLESS_VALUES = re.compile(r"(?i)|true|false|yes|no|none|null|empty|\d{1,3}|--.*|\$.*|<secret:\w+>")
_PASSWORD_IN_URL = re.compile(r"://[^\s/:@]*:[^\s/@$][^\s/@]*@")
_PLACEHOLDER = re.compile(r"<secret:(\w+)>")
DATA_SUFFIXES = (".jsonl", ".csv", ".tsv", ".parquet", ".arrow")
_CODE_SUFFIXES = (
    ".py",
    ".ipynb",
    ".sh",
    ".sbatch",
    ".slurm",
    ".ps1",
    ".yaml",
    ".yml",
    ".toml",
    ".md",
    ".log",
)
_FEWEST_CHARACTERS = 8
_LONGER_THAN_A_WORD = 16
_ALPHANUMERIC_TO_A = re.sub(rb"[A-Za-z0-9]", b"a", bytes(range(256)))
_BLOB = re.compile(r"(?<![\w+/=-])[\w+/=-]{2000,}")  # such as a notebook's picture, which is slow to scan
_SMALL = 1 << 12
_LARGEST_KEY = 1 << 15
_LARGEST_CODE = 1 << 25


def is_credential(path: str | Path) -> bool:
    """Return whether a file's name or content looks like a key, token or password.

    Only code, configurations and small files are searched, since training data may quote a stranger's secret.
    """
    name = _COPY.sub("", os.path.basename(path).lower())
    size = os.path.getsize(path)
    if _NAMES.fullmatch(name):
        return True
    is_code = name.endswith(_CODE_SUFFIXES) or "config" in name
    with open(path, "rb") as file:  # also a large one, to find out that it is unreadable
        content = file.read() if size <= (_LARGEST_CODE if is_code else _LARGEST_KEY) else b""
    content = content.replace(b"\0", b"")  # Windows saves in UTF-16
    if size <= _SMALL:
        text = content.lstrip(codecs.BOM_UTF8 + codecs.BOM_UTF16).strip()
        if _SMALL_FILES_NAMES.fullmatch(name) and not _belies_name(name, text):
            return True
        if (word := _ONLY_KEY.fullmatch(text)) and _is_random(word[0].decode()):
            return holds_token(text) or not _CHECKSUM_PATHS.search(str(path).lower())
    may_hold_token = is_code or (size <= _SMALL and not name.endswith(DATA_SUFFIXES))
    if _KEY.search(content):
        return True
    return may_hold_token and (holds_token(content) or _holds_password(content, name))


def _holds_password(content: bytes, file_name: str) -> bool:
    """Return whether a text assigns a password or key to a name, or has a URL with one."""
    from detect_secrets.filters import heuristic
    from detect_secrets.plugins.basic_auth import BasicAuthDetector
    from detect_secrets.plugins.keyword import REGEX_BY_FILETYPE, KeywordDetector
    from detect_secrets.util.filetype import determine_file_type

    # A notebook is JSON, which escapes the quotes of its code.
    text = content.decode("latin-1").replace('\\"', '"')
    patterns = REGEX_BY_FILETYPE.get(determine_file_type(file_name))
    for near in _NEAR_PASSWORD.finditer(text):
        line = text[max(0, near.start() - 200) : near.start()].rpartition("\n")[2] + near[0] + near[1]
        if line.lstrip().startswith((">>> ", "... ")):  # an example in a docstring
            continue
        values = list(BasicAuthDetector().analyze_string(line))
        if not heuristic.is_indirect_reference(line):  # as in password = os.environ["PASSWORD"]
            values += KeywordDetector().analyze_string(line, patterns)
        if any(_may_be_password(value) and not heuristic.is_templated_secret(value) for value in values):
            return True
    return False


def _may_be_password(value: str) -> bool:
    """Return whether a value is neither a placeholder, nor a sentence or a path."""
    value = value.partition(" #")[0].strip()
    if _HARMLESS_VALUES.fullmatch(value):
        return False
    is_text = " " in value or value.lower().startswith(("/", "./", "~", "{", "your"))
    return not is_text and len(value) > 3 and len(set(value)) > 1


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
    found = [match[match.lastindex or 0] for own in (_TOKEN, _NAMED_KEY) for match in own.finditer(joined)]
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
        is_named = _SECRET_NAMES.fullmatch(name) or _LONG_SECRET.fullmatch(f"{name}={value}")
        is_harmless = _HARMLESS_VALUES.fullmatch(value) or os.path.exists(value)
        has_login = _PASSWORD_IN_URL.search(_PLACEHOLDER.sub("$", word))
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
