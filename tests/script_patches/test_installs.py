"""Every kind of install brings the start-up hook, and uninstalling removes it."""

import subprocess
import sys
import sysconfig
import venv

import pytest

from hf_decentral.launch.sync.upload.packages import InstalledPackages
from tests.scripts.launches import ROOT, environment

pytestmark = pytest.mark.processes

SCRIPT = "import os, sys; print(*sys.orig_argv[1:], flush=True); os._exit(0)"


def started_as(python, folder):
    (folder / "train.py").write_text(SCRIPT)
    worker = environment(LOCAL_RANK="0", TORCHELASTIC_RUN_ID="none", DECENTRAL_TOPOLOGY="aer", PYTHONPATH="")
    return subprocess.check_output([python, "train.py"], cwd=folder, env=worker, text=True).strip()


def pack_as_setup_does(folder):
    name, content = InstalledPackages().wheels["hf-decentral"]
    folder.mkdir()
    (folder / name).write_bytes(content)
    return folder / name


def test_the_editable_install_of_these_tests(tmp_path):
    assert started_as(sys.executable, tmp_path) == "-m hf_decentral.run train.py"


@pytest.mark.ci_cells("wheel")
@pytest.mark.parametrize(
    "make_source",
    [lambda _: ROOT, lambda _: f"git+{ROOT.as_uri()}", pack_as_setup_does],
    ids=["wheel", "git URL", "packed by --setup"],
)
def test_an_install_in_a_new_environment(tmp_path, make_source):
    venv.create(tmp_path / "venv", symlinks=True)
    python = tmp_path / "venv" / "bin" / "python"
    [site] = tmp_path.glob("venv/lib/*/site-packages")
    # The dependencies and pip; Python does not read the .pth files of a folder that is added in this way.
    (site / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    assert started_as(python, tmp_path) == "train.py"
    pip = [python, "-m", "pip", "--quiet"]
    install = [
        "install",
        "--no-deps",
        "--no-build-isolation",
        "--no-index",
        "--no-compile",
        "--ignore-installed",
    ]
    subprocess.run([*pip, *install, make_source(tmp_path / "copy")], check=True)
    assert started_as(python, tmp_path) == "-m hf_decentral.run train.py"
    assert (site / "hf_decentral_startup.start").read_text() == "hf_decentral_startup:main\n"
    subprocess.run([*pip, "uninstall", "--yes", "hf-decentral"], check=True)
    assert [path.name for path in site.glob("*.pth")] == ["dependencies.pth"]
