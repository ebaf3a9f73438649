"""``--with``: real uv resolves packages around the mirrored ones."""

import os
import shutil
import subprocess
from unittest import mock

import pytest
from uv import find_uv_bin

from hf_decentral.errors import SettingsError
from hf_decentral.launch.options import LaunchOptions
from hf_decentral.launch.remote.agent.additions import Additions, Resolver
from hf_decentral.launch.remote.agent.installer import Installer
from hf_decentral.launch.remote.agent.protocol import SetupFailure
from tests.launch.images import PYTHON, write_wheel

INDEX = [
    ("torch", "2", []),
    ("triton", "2", []),
    ("server", "1", ["torch==1", "triton", "kernels"]),
    ("server", "2", ["torch==2"]),
    ("kernels", "1", []),
    ("plots", "1", []),
]
IMAGE = [("torch", "1+cu126", ["on-no-index", "plots; extra == 'draw'"]), ("triton", "1", [])]


@pytest.fixture
def apply(tmp_path):
    """Return a function that updates an environment on top of an image's torch, and lists its packages."""
    index, scratch, venv = tmp_path / "index", tmp_path / "a b", tmp_path / "venv"
    index.mkdir()
    scratch.mkdir()
    for name, version, requires in INDEX:
        write_wheel(index, name, version, {}, requires)
    for name, version, requires in IMAGE:
        shutil.unpack_archive(write_wheel(tmp_path, name, version, {}, requires), tmp_path / "image", "zip")
    subprocess.run([PYTHON, "-m", "venv", "--without-pip", venv], check=True)
    (site,) = venv.glob("lib/*/site-packages")
    (site / "image.pth").write_text(str(tmp_path / "image"))
    (tmp_path / "empty").mkdir()
    variables = {"HOME": str(tmp_path), "PATH": os.path.dirname(find_uv_bin()), "PIP_CONFIG_FILE": os.devnull}
    variables |= {
        "UV_NO_CONFIG": "1",
        "UV_FIND_LINKS": str(index),
        "UV_INDEX_URL": (tmp_path / "empty").as_uri(),
    }

    def apply(requested, dependencies=()):
        Resolver(installer, venv / "bin/python", {"torch"}, scratch).apply(
            Additions(requested, [*dependencies])
        )
        return sorted(path.stem for path in site.glob("*.dist-info"))

    with mock.patch.dict(os.environ, variables, clear=True):
        installer = Installer(None)
        yield apply


@pytest.mark.processes
def test_packages_are_chosen_to_fit_the_mirrored_ones_and_leave_with_their_flag(apply):
    assert apply(["Server"]) == ["kernels-1", "server-1"]
    assert apply(["kernels", "torch[draw]"]) == ["kernels-1", "plots-1"]
    assert apply([]) == []


@pytest.mark.processes
@pytest.mark.parametrize(
    ("wanted", "reason"), [("server==2", "torch==2"), ("triton==2", "triton"), ("sevrer", "sevrer was not")]
)
def test_a_conflict_or_a_typo_is_refused(apply, wanted, reason):
    with pytest.raises(SetupFailure, match=f"--with {wanted} could not.*{reason}"):
        apply([wanted], ["plots"])


@pytest.mark.processes
def test_a_dependency_that_fails_gives_a_warning_and_the_others_arrive(apply, capsys):
    assert apply(["kernels"], ["absent", "plots", "server; os_name == 'nt'"]) == ["kernels-1", "plots-1"]
    assert "dependency absent could not be installed" in capsys.readouterr().out


@pytest.mark.parametrize("text", ["", "a,b", "a b", "--upgrade", "./folder"])
def test_only_requirements_are_accepted(text):
    with pytest.raises(SettingsError, match=f"--with.*{text}"):
        LaunchOptions(["train.py"], ssh=["host"], setup=True, with_packages=[text])


def test_the_flag_needs_setup():
    with pytest.raises(SettingsError, match="--with was given without --setup"):
        LaunchOptions(["train.py"], ssh=["host"], with_packages=["vllm"])
