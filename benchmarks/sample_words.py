"""Print 60 random docstrings and 60 random names of the package, for a new reader to grade as clear or not.

python benchmarks/sample_words.py SEED
"""

from __future__ import annotations

import ast
import random
import sys
from collections.abc import Iterator
from pathlib import Path
from textwrap import indent

PACKAGE = Path(__file__).resolve().parents[1] / "hf_decentral"
Definition = ast.FunctionDef | ast.ClassDef


def iterate_definitions(body: list[ast.stmt], prefix: str) -> Iterator[tuple[str, Definition]]:
    """Yield each class, function and method with its qualified name."""
    for node in body:
        if isinstance(node, Definition):
            yield prefix + node.name, node
        if isinstance(node, ast.ClassDef):
            yield from iterate_definitions(node.body, f"{prefix}{node.name}.")


def format_signature(name: str, node: Definition) -> str:
    """Return a name with its arguments, if it has any."""
    if isinstance(node, ast.ClassDef):
        return name
    arguments = ", ".join(argument.arg for argument in node.args.args if argument.arg != "self")
    is_property = any("property" in ast.unparse(decorator) for decorator in node.decorator_list)
    return f"{name}({arguments}){' [property]' * is_property}"


def main(seed: int) -> None:
    """Print both samples."""
    docstrings, names = [], []
    for path in sorted(PACKAGE.rglob("*.py")):
        body = ast.parse(path.read_text()).body
        for name, node in iterate_definitions(body, f"{path.relative_to(PACKAGE)} "):
            if not node.name.startswith("__"):
                names.append(format_signature(name, node))
            if text := ast.get_docstring(node):
                docstrings.append(f"{name}\n{indent(text, '    ')}")
    draw = random.Random(seed)
    for title, items in (("docstrings", docstrings), ("names", names)):
        print(f"## 60 of {len(items)} {title}")
        for number, item in enumerate(draw.sample(items, 60), 1):
            print(f"{number}. {item}")


if __name__ == "__main__":
    main(int(sys.argv[1]))
