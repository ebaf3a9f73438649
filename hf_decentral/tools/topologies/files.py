"""Read the weights or the graph of a topology from a file."""

from __future__ import annotations

import csv
import json
import math
import pickle
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

from hf_decentral.errors import DataError, out_of_range_error, unknown_name_error
from hf_decentral.topology import Topology, custom, from_graph
from hf_decentral.topology.base import MAX_WORKERS
from hf_decentral.utils.files import read_text

MAX_WEIGHTS = 2048**2  # in all matrices of a file
_COMMENT = re.compile(r"#(?!N/A|[A-Z/0]+[!?]).*")  # not a spreadsheet's #DIV/0!


def read_topology(path: Path, workers: int | None) -> Topology:
    """Read a topology from an edge list (``.edgelist``) or from mixing matrices (other extensions).

    Text may be UTF-8 or UTF-16. A ``.csv`` has no header, and may use decimal commas.
    """
    import numpy as np
    import torch

    readers: dict[str, Callable[[Path], Any]] = {
        ".csv": _read_csv_matrix,
        ".edgelist": _read_edges,
        ".json": lambda path: json.loads(read_text(path)),  # more values than a config file may hold
        ".npy": lambda path: np.load(path, mmap_mode="r"),  # allocates nothing for what its header claims
        ".pt": lambda path: torch.load(path, map_location="cpu", weights_only=True),
    }
    suffix = path.suffix.lower()
    if suffix not in readers:
        raise unknown_name_error("extension of a weights file", path.suffix, readers)
    try:
        content = readers[suffix](path)
        arrays = content if isinstance(content, list | tuple) else [content]
        if sum(math.prod(getattr(array, "shape", ())) for array in arrays) > MAX_WEIGHTS:
            raise ValueError(f"it holds more than the limit of {MAX_WEIGHTS:,} weights")
    except (OSError, ValueError, RuntimeError, EOFError, pickle.UnpicklingError, csv.Error) as error:
        cause = str(error).split("\n")[0]
        raise DataError(
            f"{str(path)!r} cannot be read ({cause})",
            "expected weights in .json, .csv, .npy or .pt, or two workers a line in .edgelist",
            "correct it, or write it again, for example with numpy.save(file, weights)",
        ) from error
    if suffix == ".edgelist":
        return from_graph(content, workers, name=path.name)
    topology = custom(content, name=path.name)
    if workers not in (None, topology.workers):
        advice = "leave it out, or give another file"
        raise out_of_range_error(
            "--workers", workers, f"{topology.workers}, the workers of {path.name}", advice
        )
    return topology


def _read_lines(path: Path) -> list[tuple[int, str]]:
    """Return the number and text of each line that holds more than a comment."""
    lines = (_COMMENT.sub("", line) for line in read_text(path).splitlines())
    return [(number, line) for number, line in enumerate(lines, 1) if line.strip()]


def _read_edges(path: Path) -> list[tuple[int, int]]:
    """Return the edges of an edge list: the first two integers of each line."""
    edges = []
    for number, line in _read_lines(path):
        try:
            first, second, *_ = line.split()
            edges.append((int(first), int(second)))
        except ValueError:
            raise ValueError(f"line {number} does not begin with two workers: {line!r}") from None
        if max(edges[-1]) >= MAX_WORKERS:
            raise ValueError(f"line {number} names a worker beyond the limit of {MAX_WORKERS:,} workers")
    return edges


def _read_csv_matrix(path: Path) -> list[list[float]]:
    """Return the rows of a matrix whose cells are separated by semicolons, tabs, commas or spaces."""
    lines = [(number, line) for number, line in _read_lines(path) if not line.startswith("sep=")]
    marks = (mark for mark in ";\t," if all(mark in line.strip() for _, line in lines))
    separator = next(marks, "," if any("," in line for _, line in lines) else " ")
    rows: list[list[float]] = []
    for number, line in lines:
        cells = [
            cell.strip() for cell in next(csv.reader([line], delimiter=separator, skipinitialspace=True))
        ]
        while cells and not cells[-1]:  # spreadsheets pad rows, and write empty ones
            cells.pop()
        if cells:
            rows.append([_parse_weight(cell, number) for cell in cells])
            if len(cells) != len(rows[0]):
                raise ValueError(f"line {number} has {len(cells)} numbers, and the first row {len(rows[0])}")
    if not rows:
        raise ValueError("it holds no numbers")
    return rows


def _parse_weight(cell: str, line: int) -> float:
    try:
        return float(cell.replace(",", "."))  # no weight is above 1, so a comma cannot group thousands
    except ValueError:
        raise ValueError(f"line {line} has {cell!r} instead of a number") from None
