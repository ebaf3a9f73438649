"""A rented machine and a project for each test."""

import os
import shutil
import signal
import subprocess
import sys
from contextlib import closing
from functools import cache
from importlib import metadata
from unittest import mock

import pytest

from hf_decentral.launch import script
from hf_decentral.launch.ssh import target
from hf_decentral.utils.patching import Overlay
from tests.launch.lifecycle import agents
from tests.launch.lifecycle.rig import Machine, Project

# These would be half of a launch's time.
read_version, get_package_versions = cache(metadata.version), cache(script.get_package_versions)


def pytest_itemcollected(item):
    if "machine" in item.fixturenames:
        item.add_marker(pytest.mark.needs("rsync"))


def start_without_fork(command, preexec_fn, **options):
    """Have setpriv tie a client to its thread. For a ``preexec_fn``, all of pytest would be forked."""
    return subprocess.Popen(["setpriv", "--pdeathsig=KILL", *command] if preexec_fn else command, **options)


@pytest.fixture(scope="session")
def agent_requests(tmp_path_factory):
    """Return the pipe through which a connection asks for its agent."""
    os.mkfifo(path := tmp_path_factory.mktemp("agents") / "requests")
    with path.open("r+b", buffering=0), path.open("rb") as requests:
        server = subprocess.Popen([sys.executable, agents.__file__], stdin=requests, start_new_session=True)
        yield path
        os.killpg(server.pid, signal.SIGKILL)
        server.wait()


@pytest.fixture
def machine(tmp_path, agent_requests, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "rented/home/.cache"))  # for the records of Run
    if shutil.which("setpriv"):
        monkeypatch.setattr(target, "subprocess", Overlay(subprocess, Popen=start_without_fork))
    with mock.patch.dict(os.environ), closing(Machine(tmp_path / "rented", agent_requests)) as machine:
        yield machine


@pytest.fixture
def project(tmp_path, machine, monkeypatch):
    project = Project(tmp_path / "laptop" / "tune", machine)
    monkeypatch.chdir(project.path)
    monkeypatch.setattr(metadata, "version", read_version)
    monkeypatch.setattr(script, "get_package_versions", get_package_versions)
    return project
