"""The installer on a machine with a dead index, and with a package that builds only beside the others."""

import json
import os
import socket
import subprocess
import sys
import tarfile

import pytest
from uv import find_uv_bin

from tests.launch.images import PYTHON, write_wheel

pytestmark = pytest.mark.processes

INSTALLS = """
import json, pathlib, sys
from hf_decentral.launch.remote.agent.environment import Order, _Builder
packages = [[name, "1", f"{name}==1", k == 0] for k, name in enumerate(sys.argv[2:])]
builder = _Builder(Order("key", packages, {}, [], [], None, {}), pathlib.Path.cwd(), pathlib.Path.cwd())
builder._create([sys.argv[1]])
builder._install_missing()
print(json.dumps(builder.skipped))
"""
BACKEND = """
import shutil, needed_to_build
def build_wheel(folder, *args, **kwargs):
    shutil.copy("{0}", folder)
    return "{0}"
"""


@pytest.fixture
def index(tmp_path):
    for name in ("index", "empty"):
        (tmp_path / name).mkdir()
    write_wheel(tmp_path / "index", "needed-to-build", "1", {"needed_to_build.py": ""})
    return tmp_path / "index"


def install(index, *names, **variables):
    """Install from a folder of wheels and an empty index; return the packages that failed, and the output."""
    folder = index.parent
    variables |= {"HOME": str(folder), "PATH": f"{os.path.dirname(find_uv_bin())}:{os.defpath}"}
    variables |= {"PIP_CONFIG_FILE": os.devnull, "UV_NO_CONFIG": "1", "UV_HTTP_RETRIES": "0", "no_proxy": "*"}
    variables |= {"UV_INDEX_URL": (folder / "empty").as_uri(), "UV_FIND_LINKS": str(index)}
    command = [os.path.join(sys.prefix, "bin/python"), "-c", INSTALLS, PYTHON, "needed-to-build", *names]
    output = subprocess.check_output(command, cwd=folder, env=variables, text=True)
    return json.loads(output.splitlines()[-1]), output


def test_a_dead_extra_index_is_passed_over(index):
    with socket.socket() as unused:  # bound, so that nothing else listens there
        unused.bind(("127.0.0.1", 0))
        url = f"http://user:password@127.0.0.1:{unused.getsockname()[1]}/simple"
        skipped, output = install(index, UV_EXTRA_INDEX_URL=url)
    assert not skipped and "does not answer" in output and "password" not in output
    assert list(index.parent.glob("venv/lib/*/site-packages/needed_to_build.py"))


def test_a_package_whose_build_imports_another_is_built_beside_it(index, tmp_path):
    (source := tmp_path / "late-1").mkdir()
    wheel = write_wheel(source, "late", "1", {"late.py": ""})
    (source / "backend.py").write_text(BACKEND.format(wheel.name))
    (source / "pyproject.toml").write_text(
        '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]\n'
    )
    with tarfile.open(index / "late-1.tar.gz", "w:gz") as archive:
        archive.add(source, source.name)
    assert list(install(index, "late", "absent")[0]) == ["absent"]
    assert list(tmp_path.glob("venv/lib/*/site-packages/late.py"))
