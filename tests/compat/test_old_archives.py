"""Every archive of stored data opens with today's readers. The other test_old_*.py files resume from them."""

import shutil
from pathlib import Path
from pkgutil import resolve_name

import pytest
import torch
from safetensors.torch import load_file

from hf_decentral.job.checkpoint.folder import MANIFEST, is_checkpoint_complete, verify_file_checksums
from hf_decentral.job.checkpoint.shards import read_state
from hf_decentral.launch.remote.launch_folder import LaunchFolder
from hf_decentral.tools.experiments.records import RECORD, read_record
from tests.scripts.launches import script

PROGRAMS = ("manual.zip", "scripts.zip")  # test_old_manual.py and test_script_copies.py run these
ARCHIVES = sorted(
    path for path in Path(__file__).parents[1].glob("fixtures/**/*.zip") if path.name not in PROGRAMS
)
LEFT_OUT = {"translation_paper": ["training_args.bin"]}  # by the fixture's writer


def open_checkpoint(folder, left_out):
    assert is_checkpoint_complete(folder)
    if (folder / MANIFEST).exists():
        names = [path.name for path in folder.iterdir()]
        verify_file_checksums(folder, names, is_local_main=True, changed=left_out)
    for path in folder.rglob("*"):
        if path.match("decentral_worker_*.pt"):
            assert read_state(path)
        elif path.suffix == ".safetensors":
            assert load_file(path)
        elif path.name == "training_args.bin":
            assert torch.load(path, weights_only=False).output_dir
        elif path.suffix in (".pt", ".pth", ".bin", ".pkl"):
            for name in torch.serialization.get_unsafe_globals_in_checkpoint(path):
                resolve_name(name)


@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda path: f"{path.parent.name}-{path.stem}")
def test_all_that_it_holds_opens(archive, tmp_path, monkeypatch):
    shutil.unpack_archive(archive, tmp_path)
    if archive.stem.startswith("translation"):  # its training arguments are of the script's class
        monkeypatch.setattr("__main__.Settings", script("finetune_translation").Settings, raising=False)
    # A checkpoint of plain All-Reduce may have only the stock Trainer's files.
    checkpoints = {path.parent for name in (MANIFEST, "rng_state*.pth") for path in tmp_path.rglob(name)}
    runs = [path.parent for path in tmp_path.rglob(RECORD)]
    working_folders = {path.parents[2] for path in tmp_path.rglob(".hf-decentral/*/command.json")}
    assert checkpoints or runs or working_folders, "no reader opens this archive; add one here"

    for folder in checkpoints:
        open_checkpoint(folder, LEFT_OUT.get(archive.stem, []))
    for folder in runs:
        assert read_record(folder)
    for folder in working_folders:
        monkeypatch.chdir(folder)
        [launch] = LaunchFolder.list_earlier()
        assert launch.list_outputs()
