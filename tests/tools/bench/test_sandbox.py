"""Whatever a trial's script does to files and to the Hub, nothing of it lasts but its downloads."""

import os
import signal
import socket
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import psutil
import pytest

from hf_decentral.tools.bench.trial_folder import TrialFolder

pytestmark = pytest.mark.processes
OLD_FILES = {"best.pt": "weights", "out/checkpoint-1/model.bin": "1", "out/checkpoint-2/model.bin": "2"}
VANDAL = """
import bz2, os, shutil, socket, sqlite3, subprocess, tempfile
from pathlib import Path
from hf_decentral.tools.bench.harmless import make_script_harmless
make_script_harmless(Path("unused"))

assert Path("best.pt").read_text() == "weights"
socket.socket(socket.AF_UNIX).connect("service")
os.makedirs("run")
Path("tmp").write_text("new")
os.replace("tmp", "best.pt")
os.write(os.open("out/checkpoint-1/model.bin", os.O_WRONLY), b"3")
os.rename("out/checkpoint-1", "out/checkpoint-3")
assert Path("out/checkpoint-3/model.bin").read_text() == "3"
bz2.open("out/checkpoint-2/model.bin", "w").close()
shutil.rmtree("out")
os.makedirs("out")
assert not os.listdir("out")
sqlite3.connect("runs.db").execute("create table runs (loss)")
subprocess.run("echo child > best.pt; touch /dev/shm/$(basename $PWD)-$$", shell=True, check=True)
assert Path("best.pt").read_text() == "child\\n"
os.replace(tempfile.mkstemp()[1], "best.pt")
"""
DOWNLOADER = """
import os
from pathlib import Path
names = ["cache/models--a--b/blobs/1", "cache/models--a--b/blobs/2", "datasets/c/d/0.0.0/e/a.arrow"]
for name in (*names, "hub/model.pt", "datasets/run/model.pt", "out/models--a--b/checkpoint-5/model.pt"):
    path = Path(os.environ["HF_HOME"], name)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("new")
Path(os.environ["HF_HOME"], "cache/models--a--b/blobs/link").symlink_to("2")
"""
HUB_USER = """
import sys
from pathlib import Path
from hf_decentral.tools.bench.harmless import make_script_harmless
make_script_harmless(Path("unused"))
import huggingface_hub as hub
from huggingface_hub.utils._http import default_client_factory

api = hub.HfApi(sys.argv[1], token=False)
api.delete_repo("me/model")
api.create_repo("me/model")
api.update_repo_settings("me/model", private=False)
hub.set_client_factory(default_client_factory)
api.delete_branch("me/model", branch="old")
api.get_paths_info("me/model", ["a"])
api.list_repo_files("me/model")
"""
KILLED = """
import subprocess, sys
from hf_decentral.tools.bench.trial_folder import TrialFolder
with TrialFolder(False) as folder:
    script = "import os, time; print(os.getpid(), os.environ['HF_DECENTRAL_TRIAL']); time.sleep(99)"
    command = [sys.executable, *folder.wrap_arguments(0, ["-uc", script])]
    subprocess.run(command, env=folder.variables, start_new_session=True)
"""
# In this user namespace, the process has no more rights than an ordinary user.
WITHOUT_ROOT = ["unshare", "--user", "--map-user=1000", "--map-group=1000"]


def read_files(folder):
    return {str(path.relative_to(folder)): path.read_text() for path in folder.rglob("*") if path.is_file()}


def write_files(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def run_trial(script, prefix=(), earlier=None):
    with TrialFolder(allows_writes=False, earlier=earlier) as folder:
        subprocess.run([*prefix, sys.executable, *folder.wrap_arguments(0, ["-c", script])], check=True)
    assert not folder.shared.parent.exists()


@pytest.mark.needs("root")
@pytest.mark.parametrize("prefix", [[], WITHOUT_ROOT], ids=["root", "user"])
def test_a_script_may_change_any_file_and_none_changes(tmp_path, monkeypatch, prefix):
    project = tmp_path / "a, b:c"
    write_files(project, OLD_FILES)
    monkeypatch.chdir(project)
    for name in ("HF_HOME", "HF_DATASETS_CACHE"):
        monkeypatch.setenv(name, str(tmp_path))
    with socket.socket(socket.AF_UNIX) as service:
        service.bind(str(tmp_path / "s"))
        service.listen()
        os.symlink(tmp_path / "s", "service")
        for _ in range(2):
            run_trial(VANDAL.replace("$(basename $PWD)", tmp_path.name), prefix)
    assert read_files(project) == OLD_FILES
    assert sorted(os.listdir()) == ["best.pt", "out", "service"]
    assert not list(Path("/dev/shm").glob(f"{tmp_path.name}-*"))


@pytest.mark.needs("root")
def test_what_has_no_overlay_is_read_only(tmp_path, monkeypatch):
    """Without root, a folder with a mount in it can have none."""
    write_files(tmp_path, OLD_FILES)
    monkeypatch.chdir(tmp_path)
    script = "import os; open('new', 'w'); open('out/new', 'w'); assert not os.access('best.pt', os.W_OK)"
    with_mount = ["unshare", "--mount", "sh", "-c", 'mount --bind out out && exec "$@"', "sh"]
    run_trial(script, [*with_mount, *WITHOUT_ROOT])
    assert read_files(tmp_path) == OLD_FILES


@pytest.mark.needs("root")
@pytest.mark.parametrize("prefix", [[], WITHOUT_ROOT], ids=["root", "user"])
def test_a_trial_can_begin_with_the_files_of_an_earlier_one(tmp_path, monkeypatch, prefix):
    write_files(tmp_path, OLD_FILES)
    monkeypatch.chdir(tmp_path)
    with TrialFolder(allows_writes=False) as first:
        arguments = first.wrap_arguments(0, ["-c", "import os; os.rename('best.pt', 'data')"])
        subprocess.run([*prefix, sys.executable, *arguments], check=True)
        run_trial("import os; assert sorted(os.listdir()) == ['data', 'out']", prefix, first)
    assert read_files(tmp_path) == OLD_FILES


@pytest.mark.needs("root")
def test_only_new_files_in_caches_are_kept(tmp_path, monkeypatch):
    write_files(tmp_path, {"cache/models--a--b/blobs/1": "old"})
    monkeypatch.setenv("HF_HOME", str(tmp_path))
    monkeypatch.delenv("HF_DATASETS_CACHE", raising=False)
    run_trial(DOWNLOADER)
    kept = dict.fromkeys(
        ["cache/models--a--b/blobs/2", "cache/models--a--b/blobs/link", "datasets/c/d/0.0.0/e/a.arrow"], "new"
    )
    assert read_files(tmp_path) == kept | {"cache/models--a--b/blobs/1": "old"}
    assert (tmp_path / "cache/models--a--b/blobs/link").is_symlink()


@pytest.mark.needs("root")
def test_a_killed_command_leaves_no_process_and_no_file():
    with subprocess.Popen([sys.executable, "-c", KILLED], stdout=subprocess.PIPE, text=True) as command:
        worker, folder = command.stdout.readline().split()
        command.send_signal(signal.SIGKILL)
        assert command.stdout.read() == ""  # the worker and the cleaner hold this pipe
    assert not os.path.exists(folder)
    assert not psutil.pid_exists(int(worker)) or psutil.Process(int(worker)).status() == psutil.STATUS_ZOMBIE


@pytest.mark.needs("root")
def test_a_machine_without_namespaces_needs_the_flag():
    check = (
        "from hf_decentral.tools.bench.trial_folder import check_sandbox as c; c(True); print('ok'); c(False)"
    )
    # A process whose user has no number in its namespace may create no other.
    ended = subprocess.run(["unshare", "--user", sys.executable, "-c", check], capture_output=True, text=True)
    assert ended.stdout == "ok\n" and "--allow_writes" in ended.stderr, ended.stderr


def test_only_requests_that_read_reach_the_hub():
    requests = []

    class Hub(BaseHTTPRequestHandler):
        def answer(self):
            if "/agent-harnesses" in self.path:  # the client asks for this by itself
                return self.send_error(404)
            requests.append((self.command, self.path.partition("model/")[2].partition("/")[0]))
            self.send_response(200)
            self.send_header("Content-Length", "2")
            self.end_headers()
            return self.wfile.write(b"[]")

        do_GET = do_POST = do_PUT = do_DELETE = answer

    with HTTPServer(("127.0.0.1", 0), Hub) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        address = f"http://127.0.0.1:{server.server_port}"
        variables = os.environ | {"HF_HUB_OFFLINE": "0", "HF_ENDPOINT": address, "NO_PROXY": "127.0.0.1"}
        subprocess.run([sys.executable, "-c", HUB_USER, address], env=variables, check=True)
        server.shutdown()
    assert requests == [("POST", "paths-info"), ("GET", "tree")]
