"""Rented machines with their own homes and Pythons, which install from a local folder of wheels.

The wheel of a package holds its metadata and a path file that leads to its code in this environment. So
pip and uv do their real work, a package imports only once it is installed, and no gigabyte is copied.
"""

import os
import re
import shutil
import subprocess
import sys
import sysconfig
import zipfile
from importlib import metadata
from pathlib import Path

from uv import find_uv_bin

PYTHON = os.path.realpath(sys.executable)
TOOLS = ["sh", "bash", "env", "sed", "timeout", "cat", "grep", "mkdir", "rsync", "ip", "id", "uname"]


def write_wheel(folder, name, version, files, requires=()):
    stem = f"{re.sub('[-.]', '_', name)}-{version}"
    lines = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}"]
    files = files | {
        f"{stem}.dist-info/METADATA": "\n".join([*lines, *(f"Requires-Dist: {own}" for own in requires), ""]),
        f"{stem}.dist-info/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        f"{stem}.dist-info/RECORD": "",
    }
    files[f"{stem}.dist-info/RECORD"] = "".join(f"{own},,\n" for own in files)
    with zipfile.ZipFile(path := folder / f"{stem}-py3-none-any.whl", "w") as wheel:
        for own, content in files.items():
            wheel.write(content, own) if isinstance(content, Path) else wheel.writestr(own, content)
    return path


def write_index(folder):
    """Write a wheel for each package of this environment, except our own."""
    for found in reversed(list(metadata.distributions())):
        name, version = found.name, found.version
        if name == "uv":
            write_wheel(folder, name, version, {f"uv-{version}.data/scripts/uv": Path(find_uv_bin())})
        elif name != "hf-decentral" and (record := found.read_text("RECORD")):
            code = folder / "code" / f"{name}-{version}"
            tops = set(re.findall(r"(?m)^[^/,]+", record)) - {"..", "__pycache__"}
            tops = {top for top in tops if not top.endswith(".dist-info")}
            shutil.rmtree(code, ignore_errors=True)
            code.mkdir(parents=True)
            for top in tops:
                (code / top).symlink_to(found.locate_file(top))
            info = f"{re.sub('[-.]', '_', name)}-{version}.dist-info"
            names = {f"{info}/top_level.txt": "\n".join(tops)}
            if name == "torch":  # which finds gloo through them
                names[f"{info}/entry_points.txt"] = found.read_text("entry_points.txt")
            write_wheel(folder, name, version, {f"{name}.pth": f"{code}\n", **names}, found.requires or ())
    return folder


def mount_empty_disk(pid, folder, options="defaults"):
    """Cover a folder with a tmpfs, in the mount namespace of that process only."""
    mount = ["mount", "-t", "tmpfs", "-o", options, "tmpfs", folder]
    subprocess.run(["nsenter", "--mount", f"--target={pid}", *mount], check=True)


class Image:
    """A home folder, and a PATH with a Python that has neither pip nor any package.

    Install pip unless its absence matters: the one that ``--setup`` sends is compiled anew for each call.
    """

    def __init__(self, folder, index):
        self.home, self.bin, self.index = folder / "home", folder / "system/bin", index
        self.home.mkdir()
        self.python = self.add_python(folder / "system")
        for tool in TOOLS:
            (self.bin / tool).symlink_to(shutil.which(tool))
        (self.home / ".profile").write_text(f"PATH={self.bin}\n")
        (self.home / ".bashrc").write_text("case $- in *i*) ;; *) return ;; esac\necho Welcome\n")
        self.variables = {
            "HOME": str(self.home),
            "PATH": str(self.bin),
            "PIP_CONFIG_FILE": os.devnull,
            "PIP_NO_INDEX": "1",
            "PIP_FIND_LINKS": str(index),
            "UV_OFFLINE": "1",
        }

    def add_python(self, folder):
        subprocess.run([PYTHON, "-m", "venv", "--without-pip", folder], check=True)
        return folder / "bin/python"

    def install(self, python, *packages):
        flags = ["--offline", "--no-cache", "--no-index", "--find-links", self.index, "--python", python]
        subprocess.run([find_uv_bin(), "pip", "install", "--quiet", *flags, *packages], check=True)

    def add_to_bashrc(self, line):
        with (self.home / ".bashrc").open("a") as file:
            file.write(f"{line}\n")

    @property
    def environments(self):
        """The folders of the complete environments."""
        return [path.parent for path in self.home.glob(".cache/hf-decentral/environments/*/python")]

    def rent(self, machines, **variables):
        """Start the second machine's sshd, for whose logins this environment's Python does not exist."""
        (server,) = machines.rent(**self.variables | variables)
        for folder in {sysconfig.get_path("scripts"), os.path.dirname(machines.python)}:
            mount_empty_disk(server.process.pid, folder)
