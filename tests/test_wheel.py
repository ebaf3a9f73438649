"""The wheel brings all that ``hf-decentral demo`` needs, without the repository."""

from __future__ import annotations

import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from hf_decentral import __version__
from hf_decentral.tools.experiments import bundled

pytestmark = pytest.mark.processes

ROOT = Path(__file__).resolve().parent.parent


@pytest.fixture(scope="module")
def unpacked(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A built wheel, unpacked as an installer would."""
    place = tmp_path_factory.mktemp("wheel")
    build = ["-m", "pip", "wheel", "--no-deps", "--no-build-isolation", "--wheel-dir", str(place), str(ROOT)]
    results = subprocess.run([sys.executable, *build], capture_output=True, text=True, timeout=200)
    assert results.returncode == 0, results.stderr
    [wheel] = place.glob("*.whl")
    zipfile.ZipFile(wheel).extractall(place / "site")
    return place / "site"


@pytest.mark.parametrize(
    "name",
    [
        "_scripts/pretrain_gpt2.py",
        "_scripts/recipes/gpt2_tiny.yaml",
        "_accelerate_configs/decentralized_aer.yaml",
        "_accelerate_configs/auto.yaml",
        "_accelerate_configs/auto_fsdp.yaml",
        "tools/text/tiny/text.txt",
        "tools/text/tiny/NOTICE.md",
        "py.typed",
    ],
)
def test_it_holds(unpacked: Path, name: str):
    assert (unpacked / "hf_decentral" / name).is_file()


def test_it_holds_every_page_of_the_manual(unpacked: Path):
    folders = ROOT / "docs", unpacked / "hf_decentral" / "_docs"
    manual, shipped = ({page.relative_to(folder) for page in folder.rglob("*.md")} for folder in folders)
    assert shipped == manual and Path("start/cluster.md") in shipped


def test_its_scripts_are_those_that_init_copies_from_a_clone(unpacked: Path, tmp_path: Path):
    copied = bundled.copy_bundled_files(tmp_path, include_all=True, force=False)["copied"]
    shipped = {
        f"scripts/{path.relative_to(folder)}": path
        for folder in (unpacked / "hf_decentral" / "_scripts", unpacked / "hf_decentral" / "_benchmarks")
        for path in folder.rglob("*")
        if path.is_file()
    }
    assert shipped.keys() == {name for name in copied if name.startswith("scripts/")}
    assert all(path.read_bytes() == (tmp_path / name).read_bytes() for name, path in shipped.items())
    assert not (unpacked / "benchmarks").exists()


def test_it_holds_its_license_and_no_tests(unpacked: Path):
    assert list(unpacked.glob("*.dist-info/licenses/LICENSE"))
    assert not (unpacked / "tests").exists()


def test_it_has_the_version_of_the_code(unpacked: Path):
    assert (unpacked / f"hf_decentral-{__version__}.dist-info").is_dir()


def test_the_demo_finds_its_script_inside(unpacked: Path, tmp_path: Path):
    ask = (
        "from hf_decentral.tools.experiments.catalog import find_bundled_file\n"
        "print(find_bundled_file('scripts', 'pretrain_gpt2.py'))"
    )
    results = subprocess.run(
        [sys.executable, "-c", ask],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(unpacked)},
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert Path(results.stdout.strip()) == unpacked / "hf_decentral" / "_scripts" / "pretrain_gpt2.py", (
        results.stderr
    )
