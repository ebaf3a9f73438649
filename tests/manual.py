"""Read the examples, commands and tables of a page, given by its name in docs/ or by its path."""

import re
import shlex
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
DOCS = ROOT / "docs"


def read_page(page):
    return (DOCS / page).read_text(encoding="utf-8")


def find_blocks(text, language):
    return re.findall(rf"```{language}\n(.*?)```", text, flags=re.S)


def read_blocks(page, language):
    return find_blocks(read_page(page), language)


def find_example(page, name):
    """Return the page's one block of Python that uses ``name``."""
    [code] = [code for code in read_blocks(page, "python") if name in code]
    return code


def read_commands(page):
    return find_commands(read_page(page))


def find_commands(text):
    """Return the words after ``hf-decentral`` of each command in a page's blocks, also under torchrun."""
    text = "".join(find_blocks(text, "bash")).replace("\\\n", " ")
    lines = re.findall(r"(?:^hf-decentral|-m hf_decentral\.cli) (.*)", text, flags=re.M)
    return [shlex.split(line, comments=True) for line in lines]


def read_table(page, member):
    """Return the rows of the table with ``member`` in its first column; a cell lists its code spans."""
    tables = [
        [[re.findall(r"`(.*?)`", cell) for cell in row.split("|")[1:-1]] for row in table.splitlines()[2:]]
        for table in re.findall(r"(?:^\|.*\n)+", read_page(page), flags=re.M)
    ]
    [rows] = [rows for rows in tables if any(member in row[0] for row in rows)]
    return rows


def make_anchor(heading: str) -> str:
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")
