"""Machines compare the version of this package's code, not that of its installation."""

from importlib import metadata

from hf_decentral import __version__
from hf_decentral.launch.versions import get_package_versions


def test_stale_metadata_of_an_editable_install_is_ignored(monkeypatch):
    monkeypatch.setattr(metadata, "version", lambda name: "0.0.1")
    assert get_package_versions()["hf-decentral"].startswith(f"{__version__} (code ")
