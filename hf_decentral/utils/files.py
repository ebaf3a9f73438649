"""Read configuration files, write results atomically, and size tables for their output.

Recipes, launch files, cluster files and prices are YAML or JSON, in UTF-8, UTF-16 or UTF-32. A repeated key
is an error. The size is limited, also with YAML's aliases expanded.
"""

from __future__ import annotations

import json
import os
import socket
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from math import isfinite
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ruamel.yaml import YAML, MappingNode, Node, SequenceNode
from ruamel.yaml.error import MarkedYAMLError, YAMLError
from ruamel.yaml.resolver import VersionedResolver

from hf_decentral.errors import not_writable_error

if TYPE_CHECKING:
    from rich.console import Console

MAX_BYTES = 16 << 20
MAX_YAML_BYTES = 256 << 10  # parsing YAML takes seconds and about 100 MB for each MB
MAX_YAML_VALUES = 500_000  # with aliases expanded
_SWITCH_WORDS = {"yes", "Yes", "YES", "no", "No", "NO", "on", "On", "ON", "off", "Off", "OFF"}


class _SwitchResolver(VersionedResolver):
    """Reads an unquoted yes, no, on or off as a boolean, as Accelerate does in the same launch file.

    All else follows YAML 1.2. Version 1.1 would also read the speeds ``3:1`` in base 60, as 181.
    """

    @property
    def processing_version(self) -> tuple[int, int]:
        return 1, 2  # also after the line `%YAML 1.1`

    def resolve(self, kind: Any, value: Any, implicit: Any) -> Any:
        return super().resolve(kind, "true" if value in _SWITCH_WORDS else value, implicit)


def read_config_dict(path: Path) -> dict[str, Any]:
    """Return the mapping in a YAML or JSON file.

    Raises:
        ValueError: the file cannot be used. The text says why, for the caller's own error.
    """
    content = read_yaml_or_json(path)
    if not isinstance(content, dict):
        raise ValueError("it is empty" if content is None else f"it holds a {type(content).__name__}")
    return content


def read_yaml_or_json(path: Path) -> Any:
    """Read a file as `read_config_dict` does, but accept any top-level value, such as a list."""
    text = read_text(path)
    try:
        # YAML includes JSON, but is far too slow to parse the cluster file of a large model.
        return json.loads(text, object_pairs_hook=_build_json_object)
    except (ValueError, RecursionError) as error:
        if path.suffix == ".json" and len(text) > MAX_YAML_BYTES:
            raise ValueError(f"no valid JSON: {error}") from error
    return parse_yaml(text)[0]


def _build_json_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    content = {}
    for key, value in pairs:
        if key in content:
            raise ValueError(f'found duplicate key "{key}"')
        content[key] = value
    return content


def parse_yaml(text: str) -> tuple[Any, Node]:
    """Return the content of a YAML document, and its nodes, which have each value's text and line.

    Raises:
        ValueError: the text is empty, too large or no valid YAML.
    """
    if len(text.encode()) > MAX_YAML_BYTES:
        raise ValueError(f"it is larger than the limit of {MAX_YAML_BYTES >> 10} KiB")
    yaml = YAML(typ="safe", pure=True)  # the optional parser in C ignores the resolver
    yaml.Resolver = _SwitchResolver
    try:
        root = yaml.compose(text)
        if root is None:
            raise ValueError("it is empty")
        _check_expanded_size(root)
        return yaml.constructor.construct_document(root), root
    except RecursionError:
        raise ValueError("it is nested too deeply") from None
    # The last three come from a value that does not fit its tag or place, such as `!!bool maybe`.
    except (YAMLError, LookupError, TypeError, AssertionError) as error:
        hint = " (it contains a no-break space; use plain spaces)" if "\N{NO-BREAK SPACE}" in text else ""
        cause = str(error)
        if isinstance(error, MarkedYAMLError) and error.problem_mark:
            mark = error.problem_mark
            # The message about a duplicate key shows sections before they are filled, as {}.
            problem = error.problem.partition(" with value ")[0].removeprefix("but ")
            cause = f"{problem} at line {mark.line + 1}, column {mark.column + 1}"
            if error.context and error.context_mark:
                cause += f" ({error.context} at line {error.context_mark.line + 1})"
        raise ValueError(f"no valid YAML{hint}: {' '.join(cause.split())}") from error


def _check_expanded_size(root: Node) -> None:
    """Raise if aliases multiply a document's values beyond the limit, or form a cycle."""
    nodes = [root]
    for node in nodes:
        if isinstance(node, MappingNode):
            nodes.extend(child for pair in node.value for child in pair)
        elif isinstance(node, SequenceNode):
            nodes.extend(node.value)
        if len(nodes) > MAX_YAML_VALUES:
            raise ValueError(f"its aliases expand to more than the limit of {MAX_YAML_VALUES:,} values")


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
