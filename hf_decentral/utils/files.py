"""Read configuration files, write results atomically, and size tables for their output.

Recipes, launch files, cluster files and prices are YAML or JSON, in UTF-8, UTF-16 or UTF-32. A repeated key
gives a warning, and its last value is used. Size, nesting and values (with aliases expanded) are limited.
"""

from __future__ import annotations

import json
import logging
import os
import re
import socket
import tempfile
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from math import isfinite
from pathlib import Path
from typing import TYPE_CHECKING, Any

import yaml

from hf_decentral.errors import not_writable_error

if TYPE_CHECKING:
    from rich.console import Console

logger = logging.getLogger(__name__)

# A configuration file must stay within these limits. Values are counted with YAML's aliases expanded.
MAX_BYTES = 16 << 20
MAX_YAML_BYTES = 256 << 10  # parsing YAML takes seconds and about 100 MB for each MB
MAX_DEPTH = 32
MAX_VALUES = 500_000
_TOO_DEEP_MESSAGE = f"it is nested deeper than the limit of {MAX_DEPTH} levels"


class _DecimalYamlLoader(yaml.SafeLoader):
    """A safe YAML loader that keeps ``3:1`` as text, which YAML 1.1 reads in base 60, as 181."""

    def resolve(self, kind: Any, value: Any, implicit: Any) -> Any:
        tag = super().resolve(kind, value, implicit)  # type: ignore[no-untyped-call]
        return self.DEFAULT_SCALAR_TAG if tag.endswith((":int", ":float")) and ":" in value else tag


class ConfigYamlLoader(yaml.SafeLoader):
    """A safe YAML loader that also reads ``1e-5`` as a number, as JSON and YAML 1.2 do."""


ConfigYamlLoader.add_implicit_resolver(
    "tag:yaml.org,2002:float", re.compile(r"[-+]?\d+\.?\d*[eE][-+]?\d+$"), "-+0123456789"
)


def read_config_dict(path: Path, on_duplicate_key: Callable[[str], None] = logger.warning) -> dict[str, Any]:
    """Return the mapping in a YAML or JSON file, and call ``on_duplicate_key`` for each duplicate key.

    Raises:
        ValueError: the file cannot be used. The text says why, for the caller's own error.
    """
    content = read_yaml_or_json(path, on_duplicate_key)
    if not isinstance(content, dict):
        raise ValueError("it is empty" if content is None else f"it holds a {type(content).__name__}")
    return content


def read_yaml_or_json(path: Path, on_duplicate_key: Callable[[str], None] = logger.warning) -> Any:
    """Read a file as `read_config_dict` does, but accept any top-level value, such as a list."""
    text = read_text(path)
    duplicate_key_messages: list[str] = []

    def build_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        duplicate_key_messages.extend(_describe_duplicate_keys(path, (key for key, _ in pairs)))
        return dict(pairs)

    try:
        content = json.loads(text, object_pairs_hook=build_object)
    except RecursionError:
        raise ValueError(_TOO_DEEP_MESSAGE) from None
    except ValueError as error:
        if path.suffix == ".json" and len(text) > MAX_YAML_BYTES:
            raise ValueError(f"no valid JSON: {error}") from error
        return _parse_yaml(text, path, on_duplicate_key)

    _check_limits_and_list_nested_values(content)  # This raises if the content exceeds the limits.
    for message in duplicate_key_messages:
        on_duplicate_key(message)
    return content


def _parse_yaml(text: str, path: Path, on_duplicate_key: Callable[[str], None]) -> Any:
    try:
        # A value such as 6e-4 must stay text, since run folders store and compare it as text.
        # ConfigYamlLoader would read it as a number.
        root = _parse_yaml_to_nodes(text, _DecimalYamlLoader, path, on_duplicate_key)
        return yaml.SafeLoader("").construct_document(root)
    except (yaml.YAMLError, LookupError, AttributeError) as error:
        # PyYAML raises LookupError or AttributeError if a value does not fit its tag, as in `!!bool maybe`.
        raise ValueError(f"no valid YAML: {' '.join(str(error).split())}") from error


def read_config_as_yaml_nodes(path: Path) -> yaml.Node:
    """Parse a YAML or JSON config file into YAML nodes, which keep each value's original text and line
    number. It checks the file as `read_config_dict` does.
    """
    text = read_text(path)
    with suppress(ValueError, RecursionError):
        json.loads(text)
        text = text.replace("\t", " ")  # YAML rejects tabs, which in valid JSON are only spacing.
    return _parse_yaml_to_nodes(text, ConfigYamlLoader, path, logger.warning)


def read_text(path: Path) -> str:
    """Return the text of a small file in UTF-8, UTF-16 or UTF-32, without its byte order mark.

    Raises:
        ValueError: the file is unreadable, too large or in another encoding.
    """
    try:
        with path.open("rb") as file:
            data = file.read(MAX_BYTES + 1)
    except OSError as error:
        raise ValueError(str(error)) from error
    if len(data) > MAX_BYTES:
        raise ValueError(f"it is larger than the limit of {MAX_BYTES >> 20} MiB")
    try:
        return data.decode(json.detect_encoding(data))
    except UnicodeDecodeError as error:
        raise ValueError(f"it is not UTF-8 text ({error.reason} at byte {error.start})") from error


def _parse_yaml_to_nodes(
    text: str, loader: type[yaml.SafeLoader], path: Path, on_duplicate_key: Callable[[str], None]
) -> yaml.Node:
    """Parse YAML into its node tree, enforce the size limits, and warn about duplicate keys."""
    if len(text.encode()) > MAX_YAML_BYTES:
        raise ValueError(f"it is larger than the limit of {MAX_YAML_BYTES >> 10} KiB")
    try:
        root: yaml.Node | None = yaml.compose(text, loader)
    except RecursionError:
        raise ValueError(_TOO_DEEP_MESSAGE) from None
    except yaml.YAMLError as error:
        hint = " (it contains a no-break space; use plain spaces)" if "\N{NO-BREAK SPACE}" in text else ""
        cause = str(error)
        if isinstance(error, yaml.MarkedYAMLError) and error.problem_mark:
            mark = error.problem_mark
            cause = f"{error.problem} at line {mark.line + 1}, column {mark.column + 1}"
            if error.context and error.context_mark:
                cause += f" ({error.context} at line {error.context_mark.line + 1})"
        raise ValueError(f"no valid YAML{hint}: {' '.join(cause.split())}") from error
    if root is None:
        raise ValueError("it is empty")

    # A YAML alias lists the same node again. Repeats are dropped, so each duplicate key is reported once.
    for node in dict.fromkeys(_check_limits_and_list_nested_values(root)):
        if isinstance(node, yaml.MappingNode):
            keys = (key.value for key, _ in node.value if isinstance(key, yaml.ScalarNode))
            for message in _describe_duplicate_keys(path, keys):
                on_duplicate_key(message)
    return root


def _check_limits_and_list_nested_values(root: Any) -> list[Any]:
    """Return every value nested in a YAML node or in parsed JSON; raise ValueError if they are too deep or
    too many.
    """
    values = [root]
    level = [root]
    for _ in range(MAX_DEPTH + 1):
        start = len(values)
        for value in level:
            values.extend(_list_child_values(value))
            if len(values) > MAX_VALUES:
                raise ValueError(f"it holds more than the limit of {MAX_VALUES:,} values")
        level = values[start:]
        if not level:
            return values
    raise ValueError(_TOO_DEEP_MESSAGE)


def _list_child_values(value: Any) -> list[Any]:
    if isinstance(value, yaml.MappingNode):
        return [node for pair in value.value for node in pair]
    if isinstance(value, yaml.SequenceNode):
        return list(value.value)
    if isinstance(value, dict):
        return list(value.values())
    return value if isinstance(value, list) else []


def _describe_duplicate_keys(path: Path, keys: Iterable[str]) -> list[str]:
    return [
        f"{key} appears {count} times in {path}; only the last one is used."
        for key, count in Counter(keys).items()
        if count > 1
    ]


def make_console(width: int = 160, stderr: bool = False) -> Console:
    """Return a rich console that prints text as it is, since users' names may look like markup.

    Outside a terminal it is at least ``width`` columns wide.
    """
    from rich.console import Console  # Training imports this module, and should not load rich.

    console = Console(markup=False, emoji=False, highlight=False, stderr=stderr)
    if not console.is_terminal and console.width < width:
        console.width = width
    return console


def get_docs_page_path(name: str) -> Path:
    """Return the path of a page of the manual, for messages. A wheel has the pages inside the package."""
    package = Path(__file__).resolve().parents[1]
    installed = package / "_docs"
    return (installed if installed.is_dir() else package.parent / "docs") / name


def advise_installing_extra(extra: str) -> str:
    """Return how to install an optional extra, for messages. The package is not on PyPI."""
    page = get_docs_page_path("start/installation.md")
    return f"run `pip install '.[{extra}]'` in your clone of hf-decentral (without a clone, see {page})"


def to_jsonable(value: Any) -> Any:
    """Return a copy of nested containers with NaN and infinity replaced by None, since JSON has neither."""
    if isinstance(value, Mapping):
        return {name: to_jsonable(item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [to_jsonable(item) for item in value]
    return None if isinstance(value, float) and not isfinite(value) else value


def write_json(path: Path | None, content: Mapping[str, Any]) -> None:
    """Write a mapping as JSON, atomically. Do nothing if ``path`` is None.

    Raises:
        SettingsError: the file cannot be written.
    """
    if path is not None:
        write_text(path, json.dumps(content, indent=2) + "\n")


def write_text(path: Path, text: str) -> None:
    """Write a text file atomically, and create its folder if needed.

    Devices and pipes are written to directly, and symbolic links are followed; none of them is replaced.

    Raises:
        SettingsError: the file cannot be written.
    """
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        path = path.resolve()
        if path.exists() and not path.is_file():
            path.write_text(text, encoding="utf-8")
            return
        with write_atomically(path) as temporary:
            temporary.write_text(text, encoding="utf-8")
    except OSError as error:
        raise not_writable_error(path, str(error)) from error


@contextmanager
def write_atomically(path: Path) -> Iterator[Path]:
    """Yield a temporary path to write, and then rename it to ``path``. An error leaves ``path`` as it was."""
    # The name is unique, because hosts that share the folder may write at the same time.
    temporary = path.with_name(f".{path.name}.{socket.gethostname()}.{os.getpid()}.part")
    try:
        yield temporary
        os.replace(temporary, path)
    finally:
        with suppress(OSError):
            temporary.unlink()


def check_writable(path: Path) -> None:
    """Raise a SettingsError if ``path`` cannot be written. Call it before a long run."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        if path.is_dir():
            raise not_writable_error(path, "it is a folder")
        if path.is_file() or not path.exists():  # A device or a pipe needs no new file.
            # A file is really created, since some file systems refuse new files whatever the permissions say.
            tempfile.TemporaryFile(dir=path.resolve().parent).close()
    except OSError as error:
        raise not_writable_error(path, str(error)) from error
