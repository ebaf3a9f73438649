"""Only torchft's extension is loaded, and a platform without it gets an explanation."""

import platform
import subprocess
import sys
from pathlib import Path

import pytest

from hf_decentral.errors import LaunchError
from hf_decentral.features.elastic import lighthouse
from hf_decentral.utils.patching import Overlay

WITHOUT_OPENTELEMETRY = """
import sys
sys.modules["opentelemetry"] = None
from hf_decentral.features.elastic.lighthouse import serve_lighthouse
with serve_lighthouse("127.0.0.1:0", 1.0) as address:
    print(address, "torchft" in sys.modules)
"""


@pytest.mark.processes
@pytest.mark.python313
def test_a_lighthouse_runs_without_opentelemetry():
    command = [Path(sys.prefix, "bin", "python"), "-c", WITHOUT_OPENTELEMETRY]
    address, imported = subprocess.check_output(command, text=True).split()
    assert address.startswith("127.0.0.1:") and imported == "False"


@pytest.mark.parametrize(
    ("machine", "python", "named"),
    [
        ("x86_64", (3, 13), "'.[elastic]'"),
        ("aarch64", (3, 13), "aarch64"),
        ("x86_64", (3, 15), "Python 3.13"),
    ],
)
def test_a_missing_torchft_is_explained(monkeypatch, machine, python, named):
    monkeypatch.setattr(lighthouse, "sys", Overlay(sys, version_info=python))
    monkeypatch.delitem(sys.modules, "torchft._torchft", raising=False)
    monkeypatch.setitem(sys.modules, "torchft", None)
    monkeypatch.setattr(platform, "machine", lambda: machine)
    with pytest.raises(LaunchError) as refusal:
        lighthouse.require_torchft()
    assert named in str(refusal.value)
