"""Open the files that another library or a script has written with ``torch.save``."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch

_ZIP_SIGNATURE = b"PK\x03\x04"


def load_on_cpu(path: Path, weights_only: bool = True) -> Any:
    """Return a file's content, memory-mapped unless it has torch's older format, which cannot be mapped."""
    with path.open("rb") as file:
        is_archive = file.read(len(_ZIP_SIGNATURE)) == _ZIP_SIGNATURE
    return torch.load(path, "cpu", weights_only=weights_only, mmap=is_archive)
