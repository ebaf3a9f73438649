"""Send a checkpoint's files to another disk: in chunks, into a hidden folder, and verified before use."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from hf_decentral.job.checkpoint.commit import move_staged_checkpoint_into_place
from hf_decentral.job.checkpoint.folder import (
    MANIFEST,
    RECEIVED,
    WORKER,
    parse_file_rank,
    run_on_all_ranks,
    verify_file_checksums,
)
from hf_decentral.job.checkpoint.repeats import (
    Repeat,
    Span,
    fill_in_repeats,
    find_repeats,
    hash_tensors,
    split_into_chunks,
)
from hf_decentral.job.checkpoint.user_files import note_received_files
from hf_decentral.job.checkpoint.workers import CUSTOM_OBJECTS
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.replicas.machines import describe_ranks_by_machine, get_machine
from hf_decentral.sync.replicas.progress import TransferProgress
from hf_decentral.sync.transport.groups import get_backend_string_with_gloo, remove_nccl
from hf_decentral.sync.transport.layout import create_group, destroy_group
from hf_decentral.sync.transport.link.core import Link
from hf_decentral.sync.transport.link.tags import ONLY_TAG
from hf_decentral.sync.transport.messages import get_group_device
from hf_decentral.utils.log import format_with_unit, print_status

_CHUNK_BYTES = 1 << 23  # comm_timeout applies to each chunk
_RunOnRank = Callable[[int, Callable[[], object]], None]


class FileSource(NamedTuple):
    """A rank that has a file, the file's size, and its CRC-32 if the checkpoint records one."""

    rank: int
    size: int
    crc32: int | None


def is_sendable(name: str) -> bool:
    """Return whether a file name stays inside its folder, and is not that of an unrestricted pickle.

    The Trainer and this package load the files that pass with ``weights_only``.
    """
    if "\\" in name or any(not part or part.startswith(".") for part in name.split("/")):
        return False
    if name == CUSTOM_OBJECTS.format(parse_file_rank(name)):
        return True
    return name.lower() != MANIFEST and not name.lower().endswith((".pkl", ".pickle", "training_args.bin"))


def send_checkpoint_files(
    handler: SyncHandler,
    folder: Path,
    files: Mapping[str, FileSource],
    receiver: int,
    manifest: dict[str, Any],
    is_addition: bool,
) -> None:
    """Copy files from their ranks' ``folder`` to that of ``receiver``. Collective.

    Args:
        manifest: the receiver's, to which the files are added; empty for a stock checkpoint.
        is_addition: whether the receiver has the rest of this checkpoint.

    Raises:
        CheckpointError: on every rank, if a file is damaged or cannot be read or written.
    """
    machines = handler.gather(get_machine())
    me = dist.get_rank()
    senders = describe_ranks_by_machine(sorted({source.rank for source in files.values()}), machines)
    subject = f"a part of {folder.name}" if is_addition else folder.name
    route = f"{subject} from {senders} to {describe_ranks_by_machine([receiver], machines)}"
    staged = folder.with_name(f".{folder.name}.receiving")
    repeats = _gather_repeats(handler, folder, files)
    chunks = {name: split_into_chunks(files[name].size, repeats[name], _CHUNK_BYTES) for name in files}
    total = sum(_count_bytes(spans) for name in files for spans in chunks[name])
    error_parts = (
        f"sending {route} failed",
        "expected undamaged files, and room for them; nothing was loaded",
        "make room on that disk, or name another checkpoint",
    )

    def run_on(rank: int, action: Callable[[], object]) -> None:
        run_on_all_ranks(handler.gather, action if rank == me else lambda: None, error_parts)

    if me == 0:
        print_status(f"Sending {route} ({format_with_unit(total, 'B')}).")
    with handler.translate_errors(), ExitStack() as stack:
        timeout = timedelta(seconds=handler.config.comm_timeout)
        group = create_group(backend=remove_nccl(get_backend_string_with_gloo()), timeout=timeout)
        stack.callback(destroy_group, group)
        carry = partial(_carry, group, Link.open(group), receiver)
        progress = stack.enter_context(TransferProgress(f"sending {route}", total, shown=me == 0))
        if me == receiver:
            shutil.rmtree(staged, ignore_errors=True)
            stack.callback(shutil.rmtree, staged, ignore_errors=True)
        for name, source in files.items():
            path = (staged if me == receiver else folder) / name
            for spans in chunks[name]:
                _copy_chunk(path, spans, source.rank, receiver, carry, run_on)
                progress.advance(_count_bytes(spans))
        run_on(receiver, lambda: fill_in_repeats(staged, repeats, _CHUNK_BYTES))
        run_on(receiver, lambda: _verify_and_install(staged, folder, files, manifest, is_addition))


def _gather_repeats(
    handler: SyncHandler, folder: Path, files: Mapping[str, FileSource]
) -> dict[str, list[Repeat]]:
    """Return by file name the tensors that the receiver can copy from others that it gets. Collective."""
    if not any(name == WORKER.format(parse_file_rank(name)) for name in files):
        return {name: [] for name in files}  # the stock files repeat nothing, and hashing takes time
    local = [name for name, source in files.items() if source.rank == dist.get_rank()]
    tensors = handler.gather({name: hash_tensors(folder / name) for name in local})
    return find_repeats({name: tensors[source.rank][name] for name, source in files.items()})


def _count_bytes(spans: list[Span]) -> int:
    return sum(end - start for start, end in spans)


def _copy_chunk(
    path: Path,
    spans: list[Span],
    sender: int,
    receiver: int,
    carry: Callable[[Tensor, int], None],
    run_on: _RunOnRank,
) -> None:
    """Copy some spans of the sender's file to the receiver's, in one message. Collective."""
    chunk = torch.empty(_count_bytes(spans), dtype=torch.uint8, device="cpu")
    parts = chunk.split_with_sizes([end - start for start, end in spans])

    def read() -> None:
        with path.open("rb") as file:
            for (start, _), part in zip(spans, parts, strict=True):
                file.seek(start)
                if file.readinto(part.numpy().data) != len(part):
                    raise OSError(f"{path} has become shorter")

    def write() -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
        with path.open("r+b") as file:
            for (start, _), part in zip(spans, parts, strict=True):
                file.seek(start)
                file.write(part.numpy().data)

    run_on(sender, read)
    if spans and dist.get_rank() in (sender, receiver):
        carry(chunk, sender)
    run_on(receiver, write)


def _carry(group: Any, link: Link | None, receiver: int, chunk: Tensor, sender: int) -> None:
    """Send a chunk on one rank, and receive it on the other."""
    sends = dist.get_rank() == sender
    if link is not None:
        (link.send(chunk, receiver, ONLY_TAG) if sends else link.receive(chunk, sender, ONLY_TAG)).wait()
    elif sends:  # over NCCL, since gloo cannot connect
        dist.send(chunk.to(get_group_device(group)), receiver, group)
    else:
        dist.recv(received := chunk.to(get_group_device(group)), sender, group)
        chunk.copy_(received)


def _verify_and_install(
    staged: Path, folder: Path, files: Mapping[str, FileSource], manifest: dict[str, Any], is_addition: bool
) -> None:
    if manifest:
        sums = {name: source.crc32 for name, source in files.items() if source.crc32 is not None}
        sizes = {name: source.size for name, source in files.items()}
        content: dict[str, Any] = manifest | {
            "files": manifest["files"] | sizes,
            "crc32": manifest["crc32"] | sums,
            RECEIVED: sorted({*manifest.get(RECEIVED, ()), *files}),
        }
        (staged / MANIFEST).write_text(json.dumps(content, indent=1) + "\n", encoding="utf-8")
        if is_addition:  # it is verified with the rest, when it is loaded
            shutil.copystat(folder / MANIFEST, staged / MANIFEST)  # files that are newer may be edited
        else:
            unsent = content["files"].keys() - files.keys()  # loading decides whether they are needed
            verify_file_checksums(staged, files, True, unsent)
    move_staged_checkpoint_into_place(staged, folder, is_addition)
    if not manifest:
        note_received_files(folder, files)
