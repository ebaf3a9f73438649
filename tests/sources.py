"""The project's source files, read and parsed once for all tests."""

from __future__ import annotations

import ast
import gc
from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import cache
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
PACKAGE = ROOT / "hf_decentral"


def name(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


TEXTS = {
    path: path.read_text(encoding="utf-8")
    for folder in (PACKAGE, ROOT / "scripts", ROOT / "benchmarks", ROOT / "docsite")
    for path in sorted(folder.rglob("*.py"))
}
PATHS = list(TEXTS)
INSIDE = [path for path in PATHS if path.is_relative_to(PACKAGE)]


@cache
def parse_sources() -> dict[Path, dict[type[ast.AST], list[Any]]]:
    """Return each file's nodes by kind. Not done on import: every lane and some workers import this."""
    gc.collect()
    gc.disable()
    try:
        files: dict[Path, dict[type[ast.AST], list[Any]]] = {path: defaultdict(list) for path in PATHS}
        for path, nodes in files.items():
            for node in ast.walk(ast.parse(TEXTS[path], name(path))):
                nodes[type(node)].append(node)
        gc.freeze()  # or the nodes would slow down every later collection
    finally:
        gc.enable()
    return files


def places(paths: Iterable[Path], *kinds: type[ast.AST]) -> Iterator[tuple[str, Any]]:
    """Every node of these kinds, and where it stands."""
    for path in paths:
        file, nodes = name(path), parse_sources()[path]
        yield from ((f"{file}:{node.lineno}", node) for kind in kinds for node in nodes[kind])


def module_name(path: Path) -> str:
    return name(path).removesuffix(".py").removesuffix("/__init__").replace("/", ".")
