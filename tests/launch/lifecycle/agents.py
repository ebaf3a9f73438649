"""Fork an agent for each connection, which is ten times cheaper than a new interpreter.

Each line of input names a folder beside a machine's home folder, with the connection's pipes and its PATH.
"""

import errno
import os
import shutil
import sys
import threading
import traceback
from pathlib import Path

from hf_decentral.launch.remote.connection import idle, protocol  # with all other modules of the agent


def count_bytes(home):
    return sum(path.stat().st_size for path in home.rglob("*") if path.is_file())


def limit_disk(home):
    """Let the home folder hold only as many bytes as the file ``quota`` beside it says."""
    quota, read_usage = home.with_name("quota"), shutil.disk_usage

    def count_free_bytes():
        return max(0, int(quota.read_text()) - count_bytes(home)) if quota.exists() else 1 << 40

    def write(path, content):
        with open(path, "wb") as file:
            if file.write(content[: count_free_bytes()]) < len(content):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path))

    Path.write_bytes, Path.write_text = write, lambda path, text: write(path, text.encode())
    shutil.disk_usage = lambda path: read_usage(path)._replace(free=count_free_bytes())


def serve(connection):
    os.chdir(home := connection.with_name("home"))
    os.environ.clear()
    os.environ.update(HOME=str(home), PATH=(connection / "path").read_text())
    idle._read_mounts = dict  # the tests' folder may lie on a temporary disk
    limit_disk(home)
    sys.stdin, sys.stdout = (connection / "in").open(), (connection / "out").open("w")
    sys.stdin.readline()  # the modules' source
    try:
        protocol.serve()
    except Exception:
        traceback.print_exc(file=sys.stdout)
        sys.stdout.flush()


if __name__ == "__main__":
    for line in sys.stdin:
        if not (child := os.fork()):
            try:
                serve(Path(line.rstrip("\n")))
            finally:
                os._exit(0)
        threading.Thread(target=os.waitpid, args=(child, 0), daemon=True).start()
