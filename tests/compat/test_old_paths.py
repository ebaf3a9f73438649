"""The paths of release 0.3.0 silently give today's modules, and the project itself no longer uses them."""

from __future__ import annotations

import ast
import logging
import pickle
import re
import runpy
import subprocess
import sys
import zipfile
from importlib import import_module
from operator import attrgetter

import pytest

import hf_decentral
from hf_decentral._former.moved import PATHS
from tests.style.sources import INSIDE, ROOT, module_name

pytestmark = pytest.mark.filterwarnings("error:hf_decentral.* moved to:FutureWarning")


def run_python(*words):
    """Run a new interpreter, in which nothing has been imported by its new path yet."""
    command = [sys.executable, "-W", "error:hf_decentral:FutureWarning", *words]
    result = subprocess.run(command, capture_output=True, text=True, cwd=ROOT)
    assert result.returncode == 0, result.stderr
    return result.stdout


@pytest.mark.parametrize(("old", "new"), PATHS.items())
def test_an_old_path_gives_the_same_modules(old, new):
    old, new = f"hf_decentral.{old}", f"hf_decentral.{new}"
    modules = [module for module in map(module_name, INSIDE) if f"{module}.".startswith(f"{new}.")]
    assert modules
    for module in modules:
        aliased = import_module(old + module.removeprefix(new))
        assert aliased is import_module(module) and aliased.__spec__.name == module


def test_an_unknown_module_under_an_old_path_is_not_found():
    with pytest.raises(ModuleNotFoundError, match=r"hf_decentral\.engine\.nothing"):
        import_module("hf_decentral.engine.nothing")


@pytest.mark.processes
def test_old_paths_are_attributes_without_an_import():
    names = "package.timing, package.run, plugin.gain"
    program = f"import hf_decentral as package, hf_decentral.plugin as plugin; print({names})"
    found = re.findall(r"module 'hf_decentral\.([\w.]+)'", run_python("-c", program))
    assert found == ["job.planner", "script_patches", "plugin.report.gain"]
    for old, new in PATHS.items():
        module = import_module(f"hf_decentral.{new}")
        assert attrgetter(old)(hf_decentral) is module


def test_a_name_that_left_a_moved_folder_earlier_still_warns(monkeypatch):
    # Only the first import warns, and other tests import it too.
    monkeypatch.delitem(sys.modules, "hf_decentral.timing.members", raising=False)
    monkeypatch.delitem(vars(import_module("hf_decentral.timing")), "members", raising=False)
    with pytest.warns(FutureWarning, match="moved to hf_decentral.tools.simulator.members"):
        from hf_decentral.timing import members
    assert members.Members is import_module("hf_decentral.tools.simulator.members").Members


def test_a_pickle_with_an_old_path_loads():
    from hf_decentral.job.planner.cluster import Cluster

    stored = pickle.dumps(Cluster, protocol=0).replace(b".job.planner.", b".timing.")
    assert b"hf_decentral.timing.cluster" in stored and pickle.loads(stored) is Cluster


@pytest.mark.ci_cells("run")
@pytest.mark.processes
@pytest.mark.parametrize("module", ["bench.verify", "run"])
def test_a_released_module_runs_as_a_program(module):
    assert "usage:" in run_python("-m", f"hf_decentral.{module}", "--help").lower()


def test_the_entry_runs_after_an_import_under_its_name(monkeypatch, capsys):
    import_module("hf_decentral.run.flags")
    monkeypatch.delitem(sys.modules, "hf_decentral.run.__main__", raising=False)  # another test imports it
    monkeypatch.setattr("sys.argv", ["run", "--help"])
    with pytest.raises(SystemExit, match="0"):
        runpy.run_module("hf_decentral.run", run_name="__main__")
    assert "usage: python -m hf_decentral.run" in capsys.readouterr().out


def test_the_imports_of_the_released_scripts_do_not_warn():
    with zipfile.ZipFile(ROOT / "tests/fixtures/released_0.3.0/scripts.zip") as archive:
        trees = [ast.parse(archive.read(script)) for script in archive.namelist()]
    nodes = [node for tree in trees for node in ast.walk(tree) if isinstance(node, ast.ImportFrom)]
    imports = [ast.unparse(node) for node in nodes if node.module.startswith("hf_decentral")]
    assert any("hf_decentral.text" in line for line in imports)
    exec("\n".join(imports), {})


def test_the_logger_that_the_released_scripts_silence_still_governs_the_text_modules(caplog):
    logger = import_module("hf_decentral.tools.text.encoding").logger
    assert logger.isEnabledFor(logging.WARNING)
    for governing in ("hf_decentral.text", "hf_decentral.tools"):
        with caplog.at_level(logging.ERROR, logger=governing):
            assert not logger.isEnabledFor(logging.WARNING)


def test_the_project_uses_no_old_path():
    """``python -m hf_decentral.run`` and ``from hf_decentral import averaging`` are current."""
    dotted = "|".join(re.escape(old) + (r"(?=\.\w| import )" if old == "run" else r"\b") for old in PATHS)
    folders = "|".join(old for old in PATHS if "." not in old)
    imported = "|".join(old for old in PATHS if "." not in old and old != "averaging")
    old_path = re.compile(
        rf"hf_decentral\.(?:{dotted})|hf_decentral/(?:{folders})/[\w/]+\.(?:py|txt)"
        rf"|from hf_decentral import [\w, ]*\b(?:{imported})\b"
    )
    roots = [path for path in ROOT.iterdir() if path.is_dir() and not path.name.startswith(".")]
    roots = [path for path in roots if path.name not in ("build", "dist", "runs")]
    files = [path for root in roots for path in root.rglob("*") if path.suffix in (".py", ".md", ".yaml")]
    files += [ROOT / name for name in ("README.md", "CONTRIBUTING.md", "Makefile", "pyproject.toml")]
    compatibility = re.compile(r"_former/|tests/fixtures/|test_released|test_old_paths")
    found = {
        (path.name, match)
        for path in files
        if not compatibility.search(path.relative_to(ROOT).as_posix())
        for match in old_path.findall(path.read_text(encoding="utf-8"))
    }
    assert not found
