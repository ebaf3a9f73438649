"""What ``--setup`` copies and installs, without a second machine."""

import io
import json
import os
import shlex
import shutil
import subprocess
import zipfile

import pytest

from hf_decentral.errors import LaunchError, SettingsError
from hf_decentral.launch import shell
from hf_decentral.launch.options import LaunchOptions
from hf_decentral.launch.script import find_script
from hf_decentral.launch.setup.copying import _confirm
from hf_decentral.launch.setup.folder import WorkingFolder
from hf_decentral.launch.setup.packages import InstalledPackages
from hf_decentral.launch.setup.plan import SetupPlan
from hf_decentral.launch.setup.torch_builds import choose_builds
from tests.launch.images import write_wheel

HEADER = "-----BEGIN PRIVATE KEY-----"
KEY = f"{HEADER}\n{'A' * 64}\n"


@pytest.fixture
def project(tmp_path, monkeypatch):
    files = {"train.py": f"HEADER = {HEADER!r}", "data/a.txt": "", "data/.env": "", ".git/config": ""}
    files |= {"deploy": KEY.replace("\n", "\r\n"), "account.json": json.dumps({"private_key": KEY})}
    files |= {"env/pyvenv.cfg": "", "runs/checkpoint-5/a": "", "runs/last/training_args.bin": ""}
    for name, text in files.items():
        (path := tmp_path / "project" / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    monkeypatch.chdir(tmp_path / "project")
    (tmp_path / "large").touch()
    links = {"out": "../large", "in": "data", "hidden": ".git/config", "loop": ".", "gone": "absent"}
    for name, target in links.items():
        os.symlink(target, name)
    os.mkfifo("pipe")


def test_what_stays_here_is_named_with_its_reason(project):
    folder = WorkingFolder()
    assert sorted(folder.stamps) == ["data/a.txt", "in/a.txt", "train.py"]
    assert folder.left_out == {
        "dot files": [".git", "data/.env", "hidden", "in/.env"],
        "private keys": ["account.json", "deploy"],
        "environments": ["env"],
        "earlier runs": ["runs/checkpoint-5", "runs/last"],
        "links that leave the folder": ["out"],
        "links to a folder above them": ["loop"],
        "unreadable": ["gone"],
        "pipes, sockets and devices": ["pipe"],
    }


def test_flags_add_and_exclude_paths(project):
    folder = WorkingFolder(["./runs/check*/", "out", ".git/config", "data"], ["*.txt"])
    assert sorted(folder.stamps) == [".git/config", "out", "runs/checkpoint-5/a", "train.py"]
    for path in ("absent", "../large", "."):
        with pytest.raises(SettingsError, match="nothing inside"):
            WorkingFolder([path])


@pytest.mark.parametrize("rule", ["data/a.txt", "./data/", "**/data"])
def test_an_excluded_file_stays_also_if_it_is_included_or_linked(project, rule):
    folder = WorkingFolder(["data/*"], [rule, "dtaa"])
    assert list(folder.stamps) == ["train.py"] and folder.unused_excludes == {"dtaa"}
    assert list(map(folder.leaves_out, ["./train.py", "runs/last", "../large"])) == [False, True, True]


@pytest.mark.parametrize("home", [".", "data"])
def test_a_home_folder_is_refused(project, monkeypatch, home):
    monkeypatch.setenv("HOME", os.path.abspath(home))
    with pytest.raises(SettingsError, match="whole home folder"):
        WorkingFolder()


@pytest.mark.parametrize(
    ("version", "gpus", "first"),
    [
        ("2.13.0", "580.65.06, 8.9\n", ""),
        ("2.13.0+cu126", "580.65.06, 8.9\n", "cu126"),
        ("2.13.0+cu126", "580.65.06, 12.0\n", ""),
        ("2.13.0", "580.65.06, 8.0\n580.65.06, 7.0\n", "cu126"),
        ("2.13.0", "550.54, 8.6\n", "cu126"),
        ("2.9.1", "570.1, 8.6\n", ""),
        ("2.13.0", None, "cpu"),
    ],
)
def test_the_build_suits_the_driver_and_all_gpus(version, gpus, first):
    assert choose_builds("far", version, gpus)[0] == first


@pytest.mark.parametrize(
    ("gpus", "cause"), [("470.1\n", "driver 525"), ("535.1, 3.7", "these GPUs"), ("", "no GPU")]
)
def test_a_machine_on_which_no_build_runs_is_refused(gpus, cause):
    with pytest.raises(LaunchError, match=cause):
        choose_builds("far", "2.13.0", gpus)


def test_a_torch_without_a_build_for_cuda_12_needs_a_new_driver():
    with pytest.raises(LaunchError, match="driver 580 or newer for torch 2.16"):
        choose_builds("far", "2.16.0", "570.1, 8.9")


@pytest.mark.parametrize("editable", [False, True])
def test_a_local_package_is_sent_as_it_is_installed(tmp_path, monkeypatch, editable):
    (tmp_path / "clone/mine").mkdir(parents=True)
    (tmp_path / "clone/mine/__init__.py").write_text("edited")
    (tmp_path / "clone/mine/deploy").write_text(KEY)
    files = {"mine.pth": f"{tmp_path}/clone"} if editable else {"mine/__init__.py": "installed"}
    origin = {"url": (tmp_path / "clone").as_uri(), "dir_info": {"editable": editable}}
    files["mine-1.dist-info/direct_url.json"] = json.dumps(origin)
    shutil.unpack_archive(write_wheel(tmp_path, "mine", "1", files), tmp_path / "site", "zip")
    monkeypatch.syspath_prepend(tmp_path / "site")
    wheel = zipfile.ZipFile(io.BytesIO(InstalledPackages().wheels["mine"][1]))
    assert [name for name in wheel.namelist() if "dist-info" not in name] == ["mine/__init__.py"]
    assert wheel.read("mine/__init__.py") == (b"edited" if editable else b"installed")


def test_an_environment_is_checked_again_on_other_gpus():
    def needs_check(checked, uses_gpus):
        survey = {"chosen": {}, "gpus": "550.1, 8.6", "checked": {"gpus": checked}}
        return SetupPlan(None, {}, {}, survey, survey["chosen"], []).needs_environment(uses_gpus)

    assert needs_check(None, True) and needs_check("580.1, 8.6", True)
    assert not needs_check("550.1, 8.6", True) and not needs_check("580.1, 8.6", False)


def test_a_bashrc_that_exits_is_named(tmp_path):
    (tmp_path / ".bashrc").write_text("exit")
    variables = {"HOME": tmp_path, "SHELL": shutil.which("bash"), "PATH": os.defpath}
    assert b"HF_HOME is not used" in subprocess.check_output(
        ["sh", "-c", shell.READ_LOGIN_VARIABLES], env=variables, start_new_session=True
    )


@pytest.mark.parametrize("elastic", [False, True])
def test_torchft_is_required_only_by_an_elastic_run(elastic):
    required = {own.name: own.is_required for own in InstalledPackages(elastic).packages}
    assert required["torchft"] == elastic and required["bitsandbytes"] and not required["pytest"]


@pytest.mark.parametrize("login", [*filter(shutil.which, ["sh", "bash", "tcsh", "zsh", "fish"])])
def test_words_pass_any_login_shell(login):
    words = ["a!b", "two\nlines", "it's \\\\ %s", "$x `y`", ""]
    command = shell.wrap_script(f"printf '%s|' {shlex.join(words)}")
    assert subprocess.check_output([login, "-c", command], text=True).split("|")[:-1] == words


@pytest.mark.parametrize(
    ("flags", "words"),
    [
        ({"machines": 2, "setup": True}, "without --ssh"),
        ({"ssh": ["a"], "exclude": ["b"]}, "without --setup"),
        ({"ssh": ["a"], "max_copy_mb": -1}, "0 or more"),
        ({"ssh": ["a"], "secret": ["hf_value"]}, "only a name"),
        ({"ssh": ["a"], "secret": ["HF_TOKEN=hf_value"]}, "only a name"),
    ],
)
def test_bad_flags_are_refused_without_printing_a_secret(flags, words):
    with pytest.raises(SettingsError, match=words) as raised:
        LaunchOptions(["train.py"], **flags)
    assert "hf_value" not in str(raised.value)


def test_a_notebook_is_refused_with_the_cells_that_work():
    with pytest.raises(LaunchError, match="%%writefile"):
        find_script(LaunchOptions(["train.ipynb"], machines=2))


@pytest.mark.parametrize(("typed", "agrees"), [("y", True), (" Yes ", True), ("", False), ("no", False)])
def test_a_large_copy_needs_a_yes_on_the_terminal(monkeypatch, typed, agrees):
    keys, terminal = os.openpty()
    with open(keys, "w") as keyboard, open(terminal) as stdin:
        print(typed, file=keyboard, flush=True)
        monkeypatch.setattr("sys.stdin", stdin)
        assert _confirm("Copy?") is agrees
