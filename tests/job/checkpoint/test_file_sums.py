"""The checksums in a manifest are those of the files' bytes, however they are computed."""

import errno
import os
import zipfile
import zlib
from unittest.mock import patch

import pytest
import torch
from torch.utils.serialization import config

from hf_decentral.job.checkpoint.file_sums import compute_checksum, flush_and_checksum_files, start_flush

STATE = {"moments": [torch.arange(float(size)) for size in (0, 1, 77, 300_001)], "naïve": torch.zeros(9)}


def save_through_file(path):
    with path.open("wb") as file:
        torch.save(STATE, file)


def save_without_crc(path):
    with patch.object(config.save, "compute_crc32", False):
        torch.save(STATE, path)


def save_compressed(path):
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("moments", bytes(1000))


WRITERS = {
    "to a path": lambda path: torch.save(STATE, path),
    "to a file": save_through_file,
    "without checksums": save_without_crc,
    "in the older format": lambda path: torch.save(STATE, path, _use_new_zipfile_serialization=False),
    "compressed": save_compressed,
    "empty": lambda path: path.touch(),
}


@pytest.mark.parametrize("writer", WRITERS)
def test_an_archives_checksum_is_that_of_its_bytes(tmp_path, writer):
    path = tmp_path / "optimizer.pt"
    WRITERS[writer](path)
    expected = zlib.crc32(path.read_bytes())
    assert flush_and_checksum_files(tmp_path, [path.name]) == {path.name: expected}
    assert compute_checksum(path) == expected


@pytest.mark.parametrize(("name", "is_read"), [("decentral_worker_1.pt", False), ("ema.pt", True)])
def test_a_save_reads_back_only_the_scripts_own_tensors(tmp_path, name, is_read):
    path = tmp_path / name
    torch.save(STATE, path)
    written = compute_checksum(path)
    with path.open("r+b") as file:
        file.seek(-500_000, os.SEEK_END)
        file.write(b"damage")
    assert compute_checksum(path) != written
    assert flush_and_checksum_files(tmp_path, [name])[name] == (
        compute_checksum(path) if is_read else written
    )


@pytest.mark.parametrize("is_started_early", [False, True])
def test_a_write_that_the_disk_has_lost_fails_the_save(tmp_path, is_started_early):
    (tmp_path / "file").write_bytes(b"weights")
    with patch("os.fsync", side_effect=[OSError(errno.EIO, "Input/output error"), None]):
        if is_started_early:
            start_flush([tmp_path / "file"])
        with pytest.raises(OSError, match="Input/output error"):
            flush_and_checksum_files(tmp_path, ["file"])


def test_a_file_system_may_lack_fsync(tmp_path):
    (tmp_path / "file").write_bytes(b"weights")
    with patch("os.fsync", side_effect=OSError(errno.EINVAL, "Invalid argument")):
        assert flush_and_checksum_files(tmp_path, ["file"]) == {"file": zlib.crc32(b"weights")}
