"""The two training scripts import from a few public modules, whose names are lazy."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

from tests.scripts.launches import ROOT

LAZY = ("hf_decentral.tools.experiments", "hf_decentral.tools.text")


def list_package_imports(path):
    nodes = ast.walk(ast.parse(Path(path).read_text(encoding="utf-8")))
    return [n for n in nodes if isinstance(n, ast.ImportFrom) and n.module.startswith("hf_decentral")]


@pytest.mark.parametrize("script", ["pretrain_gpt2.py", "finetune_translation.py"])
def test_a_script_imports_only_from_public_modules(script):
    modules = {node.module for node in list_package_imports(ROOT / "scripts" / script)}
    assert modules - {"hf_decentral"} == {"hf_decentral.errors", *LAZY}


@pytest.mark.parametrize("script", ["pretrain_gpt2.py", "finetune_translation.py"])
def test_the_reference_describes_every_name_that_a_script_imports(script):
    page = (ROOT / "docs" / "reference" / "python.md").read_text(encoding="utf-8")
    imports = list_package_imports(ROOT / "scripts" / script)
    names = [f"{node.module}.{item.name}" for node in imports for item in node.names]
    assert [name for name in names if f"### `{name.removeprefix('hf_decentral.')}`" not in page] == []


def test_the_building_blocks_are_what_the_scripts_import():
    page = (ROOT / "docs/reference/api.md").read_text(encoding="utf-8")
    section = page.partition("## Building blocks")[2].partition("\n## ")[0]
    scripts = [ROOT / "scripts/pretrain_gpt2.py", ROOT / "scripts/finetune_translation.py"]
    nodes = [node for script in scripts for node in list_package_imports(script)]
    imported = {item.name for node in nodes if node.module != "hf_decentral" for item in node.names}
    assert set(re.findall(r"`(\w+)`", section)) == imported


@pytest.mark.parametrize("package", LAZY)
def test_a_lazy_name_is_what_type_checkers_see(package):
    module = import_module(package)
    declared = {
        item.name: node.module for node in list_package_imports(module.__file__) for item in node.names
    }
    del declared["make_lazy_getattr"]
    assert declared and declared.keys() <= set(module.__all__)
    for name, origin in declared.items():
        assert getattr(module, name) is getattr(import_module(origin), name)


def test_the_lazy_modules_load_no_framework():
    program = f"import sys, {', '.join(LAZY)}; sys.exit('torch' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
