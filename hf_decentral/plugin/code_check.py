"""Name the machines whose local modules differ. Only a run on several machines imports this module."""

from __future__ import annotations

import json
import logging
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

import xxhash

from hf_decentral.transport.places import Place
from hf_decentral.utils.launched import read_launch_info
from hf_decentral.workers.machines import name_machines

logger = logging.getLogger(__name__)
_COMPARED_BY_VERSION = ("hf_decentral", "torch")
_INSTALLED = {"site-packages", "dist-packages"}
_STANDARD_LIBRARY = os.path.dirname(os.__file__) + os.sep
_MOST_NAMES = 5


def list_local_modules() -> Iterator[tuple[str, str]]:
    """Yield the name and source file of each imported module that is neither Python's nor installed."""
    for name, module in sys.modules.copy().items():
        try:
            path = object.__getattribute__(module, "__dict__").get("__file__")  # wakes no lazy module
        except AttributeError:  # any object can stand for a module
            continue
        is_local = isinstance(path, str) and _is_local_source(path)
        if is_local and name.partition(".")[0] not in (*_COMPARED_BY_VERSION, "__mp_main__"):
            yield "the script" if name == "__main__" else f"the module {name}", path


@cache  # each logging step asks about thousands of modules
def _is_local_source(path: str) -> bool:
    is_installed = path.startswith(_STANDARD_LIBRARY) or not _INSTALLED.isdisjoint(path.split(os.sep))
    return path.endswith(".py") and not is_installed


class CodeCheck:
    """Compares the modules that two machines have both imported, since rank 0 often imports more.

    Args:
        machines: each rank's machine; none if each machine is a launch of its own.

    Attributes:
        differences: a phrase for each difference so far, also in the files among the script's arguments.
    """

    def __init__(self, machines: Sequence[Place] = (), warn: Callable[[str], None] = logger.warning) -> None:
        names = name_machines(machines)
        self._firsts = {names.index(name): name for name in names}
        self._checksums: dict[str, str] = {}
        self._named: set[tuple[str, str]] = set()
        self._warn = warn
        self.differences: list[str] = []

    def encode(self) -> str:
        """Return this machine's checksums, and what its launcher has found, for :meth:`compare`."""
        for name, path in list_local_modules():
            if name not in self._checksums:  # a later edit does not change what runs
                with suppress(OSError):
                    source = Path(path).read_bytes().replace(b"\r\n", b"\n")
                    self._checksums[name] = xxhash.xxh32_hexdigest(source)
        return json.dumps([self._checksums, read_launch_info().other_files])

    def compare(self, first: str, other: str, first_name: str, other_name: str) -> None:
        """Record the new differences between two results of :meth:`encode`, and warn of those in modules."""
        (ours, our_files), (theirs, their_files) = json.loads(first), json.loads(other)
        self.differences += [text for text in (our_files, their_files) if text not in ("", *self.differences)]
        differing = sorted(name for name, own in ours.items() if theirs.get(name, own) != own)
        if not (new := [name for name in differing if (other_name, name) not in self._named]):
            return
        self._named.update((other_name, name) for name in new)
        more = f" and {len(new) - _MOST_NAMES} more" * (len(new) > _MOST_NAMES)
        text = f"{other_name} differs from {first_name} in {', '.join(new[:_MOST_NAMES])}{more}"
        self.differences.append(text)
        if "script" not in read_launch_info().allowed:
            self._warn(
                f"The machines run different code, which can give a wrong model: {text}. Copy the same files "
                "to all machines; `hf-decentral launch --setup --ssh HOST` copies the working folder. If it "
                "is intended, `--allow-different script` silences this warning."
            )

    def compare_ranks(self, rank: int, gather: Callable[[str], list[str]]) -> None:
        """Compare each machine's first process on rank 0. Collective."""
        every = gather(self.encode() if rank in self._firsts else "")
        for other, name in self._firsts.items() if rank == 0 else ():
            self.compare(every[0], every[other], self._firsts[0], name)

    def poll(self, rank: int, store: Any) -> None:
        """Compare the modules that training has imported since, through a store. It waits for no worker."""
        if rank == 0:
            own = self.encode()
            for other, name in self._firsts.items():
                if store.check([key := f"code/{other}"]):
                    self.compare(own, store.get(key).decode(), self._firsts[0], name)
        elif rank in self._firsts:
            store.set(f"code/{rank}", self.encode())
