"""What ``--setup`` copies and installs, without a second machine."""

import io
import json
import os
import shlex
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
from uv import find_uv_bin

from hf_decentral.errors import LaunchError, SettingsError
from hf_decentral.launch import credentials
from hf_decentral.launch.job.on_finish import check_commands
from hf_decentral.launch.options import LaunchOptions
from hf_decentral.launch.output import confirm
from hf_decentral.launch.remote.agent.environment import Survey
from hf_decentral.launch.script import find_script
from hf_decentral.launch.ssh import shell
from hf_decentral.launch.sync.upload.folder import UNREAD, WorkingFolder
from hf_decentral.launch.sync.upload.packages import InstalledPackages
from hf_decentral.launch.sync.upload.plan import SetupPlan
from hf_decentral.launch.sync.upload.torch_builds import choose_builds
from tests.launch.credentials import TOKEN
from tests.launch.images import PYTHON, write_wheel

HEADER = "-----BEGIN PRIVATE KEY-----"
KEY = f"{HEADER}\n{'A' * 64}\n"

AWS_KEY = "aB3dE6gH9jK2mN5pQ8sT/1vW4yZ7bC0eF3hI6kL9"
PYTHON_WITH_PASSWORD = [
    'conn = connect(password="swordfish")',
    'db_password: str = "swordfish"',
    'x = os.getenv("DB_PASSWORD", "swordfish")',
    'password = os.environ.get("P") or "swordfish"',
    'parser.add_argument(\n    "-p",\n    "--password",\n    default="swordfish",\n)',
    'api_key: str = field(default="swordfish12")',
    *(
        f"DB_PASSWORD = {value!r}"
        for value in ("MyPassword!", "Summer20000!", "ADMIN_2024", "123456", "$tr0ngPass9")
    ),
    'API_KEYS = ["KQWZPXMLTRBHHAUE"]',
    'API_KEYS = {"openai": "swordfish12"}',
    'passwords = {"alice": "swordfish"}',
    "DB_PASSWORD = 84629175",
    'password = "swordfish".encode()',
    'password = SecretStr("swordfish")',
    'SMTP_PASSWORD = "abcd efgh ijkl mnop"',
    '"""Connects to mysql://root:p@ss9word@host."""',
    'URL = "redis://:swordfish@host"',
    'os.environ["PGPASSWORD"] = "swordfish"',
    'def connect(host, *, password="swordfish"): ...',
    'user, password = "me", "swordfish"',
    'SETTINGS = {"smtp_pass": "hunter2"}',
    'PASSWORD_PROD = (\n    "sword"\n    "fish"\n)',
    'get(url, auth=("me", "swordfish"))',
    'server.login("me", "swordfish")',
    'run(["psql", "--password", "swordfish"])',
    'os.system("PGPASSWORD=swordfish psql")',
    '# password = "swordfish"',
    'print "old"\npassword = "swordfish"',
    f"wandb.login(key={'0123456789abcdef' * 2!r})",
    f"os.system('wandb login {'0123456789abcdef' * 2}')",
    f"HEADERS = {{'Authorization': 'Bearer {AWS_KEY}'}}",
]
YAML_WITH_PASSWORD = [
    "env:\n- name: DB_PASSWORD\n  value: swordfish",
    "environment:\n- DB_PASSWORD=swordfish",
    "a: !custom 1\n---\ndb: {password: swordfish}",
    "password:\n  swordfish",
    "api_keys:\n  openai: swordfish12",
    "{{ template }}: [\npassword: swordfish",
]
PYTHON_WITHOUT_PASSWORD = [
    'API_KEY_ENV = "OPENAI_API_KEY"',
    'SECRET_NAME = "huggingface"',
    'api_key = os.getenv("openai")',
    'token = secrets.get("huggingface")',
    'PASSWORD = "password"',
    'API_KEYS = {"openai": "OPENAI_API_KEY"}; special_tokens = {"pad": "<pad>"}; min_password = 12',
    'forward_pass = "fused"\npad_token = "<|reserved_special_token_250|>"',
    'key = "model.layers.0.self_attn.q_proj.weight"',
    'parser.add_argument("--password", "-p", help="--password must be given")',
    'def f():\n    """>>> connect(password="swordfish")"""',
    "# connect(password=given)",
    'OpenAI(api_key="ollama"); load(use_auth_token="auto"); check_auth(request, "read")',
    'first_pass = "conv1"; PASSWORD_REGEX = "^[a-z]{8,}$"; cache_key = "0123456789abcdef0123456789abcdef"',
    'key = "checkpoints/Llama3Instruct8B2024/model.pt"',
    'key = "\\ud83d cut"; password = None',
]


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
        "credentials": ["account.json", "deploy"],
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
    assert "../large" in WorkingFolder(["../large"]).stamps
    for path, words in (("absent", "names nothing"), (".", "working or home folder"), ("..", "or one above")):
        with pytest.raises(SettingsError, match=words):
            WorkingFolder([path])


def test_a_named_file_beside_the_folder_is_offered_unless_it_is_a_credential(project, tmp_path):
    (tmp_path / "hf_token").write_text("secret")
    folder = WorkingFolder(named=["../large", "../hf_token", "..", "train.py", os.path.abspath("data/a.txt")])
    assert folder.offered == ["../large"] and "../hf_token" in folder.left_out["credentials"]


def test_samples_are_copied_although_on_finish_names_them(project):
    for name in ("valid.jsonl", "stop.sh"):
        open(name, "w").close()
    folder = WorkingFolder(private=["valid.jsonl", "stop.sh"])
    assert folder.leaves_out("stop.sh") and not folder.leaves_out("valid.jsonl")


def test_a_launchs_log_is_never_copied(project):
    os.makedirs(".hf-decentral/1")
    open(".hf-decentral/1/launch.log", "w").close()
    folder = WorkingFolder([".h*", ".h*/*", ".h*/*/*"])
    assert not [name for name in folder.stamps if ".hf-decentral" in name]
    with open("train.log", "w") as log:
        log.write("nohup: ignoring input\nThe log is .hf-decentral/1/launch.log\n")
    assert WorkingFolder().leaves_out("train.log")


@pytest.mark.parametrize(
    ("command", "words"),
    [("./nope.sh 1", "not found"), ("KEY=hf_value ./train.py", "not executable"), ("echo 'a", "no valid")],
)
def test_a_mistyped_on_finish_is_refused_before_the_run(project, command, words):
    with pytest.raises(SettingsError, match=words) as raised:
        check_commands(LaunchOptions(["train.py"], ssh=["a"], on_finish=command))
    assert "hf_value" not in str(raised.value)
    for valid in ("cd x && ./stop", "(true)", "if true; then :; fi", "$HOME/stop", "~/stop", "A=1 sh x;true"):
        check_commands(LaunchOptions(["train.py"], ssh=["a"], on_finish=valid))


@pytest.mark.processes
def test_the_launcher_logs_in_before_it_imports_torch():
    script = "import sys, hf_decentral.launch.job.launcher; sys.exit('torch' in sys.modules)"
    subprocess.run([os.path.join(sys.prefix, "bin/python"), "-c", script], check=True)


@pytest.mark.parametrize(
    ("name", "content"),
    [
        *((name, "x") for name in ("kaggle.json", "hf_token.txt", "prod.env", "secrets.yaml", "Token")),
        *((name, "x") for name in ("credentials.json", "client_secret_1.json", "wandb-api-key.txt", "a.p12")),
        ("notes.txt", f"mine: {TOKEN}\r\n".encode("utf-16")),
        ("login.py", f"login({TOKEN!r})" + "\n" * 100_000),
        ("job.yaml", "key: sk-proj-" + "aB3dE6gH" * 6),
        *((name, "x") for name in ("kaggle (1).json", "rootkey.csv", "prod.env.bak", "env", "wandb_key.txt")),
        ("shown.ipynb", json.dumps({"text": f"token:\n{TOKEN}"})),
        ("job.sbatch", "export WANDB_API_KEY=" + "0123456789abcdef" * 2 + "01234567" + "\n" * 5000),
        ("aws", "AKIA" + "ABCDEFGH23456777"),
        ("wandb.txt", "0123456789abcdef" * 2 + "01234567\n"),
        *(
            ("vast_key.txt", ("0123456789abcdef" * 4 + "\r\n").encode(code))
            for code in ("utf-8-sig", "utf-16")
        ),
        ("token.yaml", "value: " + "aB3dE6gH" * 3),
        ("my_secret.txt", "The password is hunter2."),
        ("secrets.py", 'DB_PASSWORD = "correct-horse-battery"'),
        ("db.yaml", "url: postgresql://trainer:hunter2@db.example.com/runs"),
        ("settings.toml", "[mlflow]\r\npassword = 'hunter2'  # mine\r\n"),
        ("service.yml", "auth:\n  client_secret: s3cr3t!\n"),
        ("db_config.json", '{"host": "db", "password": "hunter2"}'),
        ("cells.ipynb", json.dumps({"source": ['connect(passwd="hunter2")\n'], "png": "A/b9" * 100_000})),
        ("notify.py", "SLACK = 'xoxb-1234-5678-" + "a1b2c3d4" * 3 + "'"),
        ("clone.sh", "git clone x --token ghp_" + "aB3dE6gH9" * 4),
        ("run.sh", f"export AWS_SECRET_ACCESS_KEY={AWS_KEY}\n" + "echo\n" * 2000),
        *((name, "a line\n" * 9000 + TOKEN) for name in ("job.pbs", "nohup.out", "log.txt")),
        ("args.json", json.dumps({"hub_token": TOKEN, "layers": [0] * 2000})),
        ("args.json", json.dumps({"dbPassword": "hunter2", "layers": [0] * 2000}).encode("utf-8-sig")),
        *(("db.py", source) for source in PYTHON_WITH_PASSWORD),
        *(("db.yaml", text) for text in YAML_WITH_PASSWORD),
        ("db.ini", "[db]\r\npassword = swordfish\r\n" + "; note\n" * 1000),
        ("Makefile", "PASSWORD := swordfish\n"),
        ("README.md", "Connect with `host=db password=hunter2`."),
    ],
    ids=lambda value: str(value)[:20],
)
def test_a_credential_stays_until_it_is_included(project, name, content):
    with open(f"data/{name}", "wb") as file:
        file.write(content if isinstance(content, bytes) else content.encode())
    assert f"data/{name}" in WorkingFolder(["data"]).left_out["credentials"]
    assert f"data/{name}" in WorkingFolder([f"data/{name}"]).stamps


@pytest.mark.parametrize(
    ("name", "content"),
    [
        *((name, "{}") for name in ("tokenizer.json", "special_tokens_map.json", "tokens.txt", "secrets.py")),
        *(
            (name, "{}")
            for name in ("id_to_token.json", "eos_token.json", "next_token.yaml", "passwords.csv")
        ),
        ("pinned.py", "revision = '" + "0123456789abcdef" * 2 + "01234567'"),
        ("passwords.txt", "123456\n" * 1000),
        ("the_secret.txt", "Once upon a time, a fox knew a secret.\nIt told nobody.\n"),
        ("token.yaml", "max_length: 128\npad: right\n"),
        *((name, "0123456789abcdef" * 2 + "01234567") for name in ("REVISION", "commit.txt", "data.sha1")),
        ("db.py", 'password = os.environ["DB_PASSWORD"]\nurl = f"postgresql://me:{password}@db/runs"'),
        ("db.yaml", "password: ${DB_PASSWORD}\napi_key: null\nsecret_file: /run/secrets/db"),
        ("serve.py", 'client = OpenAI(api_key="EMPTY")\npassword_prompt = "Enter your password"'),
        ("vocab.json", '{"password": 1234, "secret": 5678}'),
        *(("names.py", source) for source in PYTHON_WITHOUT_PASSWORD),
        (
            "pod.yaml",
            "volumes:\n- secret:\n    secretName: huggingface\nsecretKeyRef: {name: hub, key: token}",
        ),
        ("vocab.yml", "password: 12345\nsecret: 23456"),
        ("bomb.yaml", "a0: &a0 [x]\n" + "".join(f"a{n + 1}: &a{n + 1} [*a{n}, *a{n}]\n" for n in range(60))),
        ("train.json", json.dumps([{"text": TOKEN}] * 200)),
        ("model.txt", "HuggingFaceTB/SmolLM2-135M-Instruct"),
        ("train.jsonl", json.dumps({"text": TOKEN})),
        ("corpus.txt", f"{TOKEN}\n" + "text " * 1000),
        ("README.md", "export HF_TOKEN=hf_" + "x" * 34 + " AKIAIOSFODNN7EXAMPLE"),
        (
            "load.py",
            "hf_hub_download_with_retries_and_more(hf_AutoModelForCausalLM, 'sk-learn-is-a-long-name')",
        ),
    ],
    ids=lambda value: value[:20],
)
def test_vocabularies_data_and_code_are_no_credentials(project, name, content):
    with open(name, "w") as file:
        file.write(content)
    assert name in WorkingFolder().stamps


@pytest.mark.parametrize(
    "name", ["run.sh", "Makefile", "Dockerfile.gpu", "job.pbs", "a.ipynb", "nohup.out", "job.o4711", "submit"]
)
def test_what_python_does_not_read_stays_unless_something_names_it(project, name):
    path = f"data/{name}"
    Path(path).write_text("#!/bin/bash\n" if name == "submit" else "")
    Path("train.py").write_text(f'"""Start it with {name}."""\nfiles = glob("data/*")  # not {name}')
    assert WorkingFolder().left_out[UNREAD] == [path, f"in/{name}"]
    assert path in WorkingFolder(include=["data"]).stamps
    assert path in WorkingFolder(mentioned=[path]).stamps
    Path("train.py").write_text(f"os.system('sh {path} 1')")
    assert path in WorkingFolder().stamps


def test_a_pattern_or_a_script_that_is_sent_can_name_a_file(project):
    files = {"train.py": "glob('*.err'); run('./a.sh'); open(f'{run}.log')", "a.sh": ". b.sh  # c.sh"}
    names = ["b.sh", "c.sh", "x.err", "old.log", "train.out", "test.in", "test.out", "cube.mesh"]
    for name, text in (files | dict.fromkeys(names, "")).items():
        Path(name).write_text(text)
    assert WorkingFolder().left_out[UNREAD] == ["c.sh", "old.log", "train.out"]


def test_this_package_holds_no_credential_and_so_is_uploaded_whole():
    sources = Path(credentials.__file__).parents[1].rglob("*.py")
    assert not list(filter(credentials.is_credential, sources))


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


@pytest.mark.exhaustive
@pytest.mark.slow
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


def install_editable(tmp_path, monkeypatch, clone, files):
    for name, text in files.items():
        (clone / name).parent.mkdir(parents=True, exist_ok=True)
        (clone / name).write_text(text)
    origin = json.dumps({"url": clone.as_uri(), "dir_info": {"editable": True}})
    wheel = write_wheel(
        tmp_path, "mine", "1", {"mine.pth": str(clone), "mine-1.dist-info/direct_url.json": origin}
    )
    shutil.unpack_archive(wheel, tmp_path / "site", "zip")
    monkeypatch.syspath_prepend(tmp_path / "site")
    monkeypatch.syspath_prepend(clone)


def list_code(packages):
    wheel = zipfile.ZipFile(io.BytesIO(packages.wheels["mine"][1]))
    return sorted(name for name in wheel.namelist() if "dist-info" not in name)


@pytest.mark.exhaustive
@pytest.mark.slow
def test_an_editable_package_is_sent_whole_but_for_its_credentials(project, tmp_path, monkeypatch):
    files = dict.fromkeys(["mine/__init__.py", "mine/secrets.yaml", "second/__init__.py"], "")
    install_editable(tmp_path, monkeypatch, tmp_path / "clone", files)
    (tmp_path / "clone/.gitignore").write_text("db.py")
    (ignored := tmp_path / "clone/mine/db.py").touch()
    packages, secret = InstalledPackages(folder=WorkingFolder()), str(tmp_path / "clone/mine/secrets.yaml")
    assert list_code(packages) == ["mine/__init__.py", "second/__init__.py"]
    assert packages.held_back == {secret: "credentials", str(ignored): "ignored by git"}
    assert list_code(InstalledPackages(folder=WorkingFolder([secret]))) == sorted(files)


@pytest.mark.exhaustive
@pytest.mark.processes
def test_an_editable_working_folder_is_imported_from_its_copy(project, tmp_path, monkeypatch):
    install_editable(tmp_path, monkeypatch, tmp_path / "project/src", {"mine/__init__.py": "print(__file__)"})
    wheel = InstalledPackages(folder=WorkingFolder()).wheels["mine"][1]
    zipfile.ZipFile(io.BytesIO(wheel)).extractall(tmp_path / "far site")
    far = shutil.copytree("src", tmp_path / "far/src").parent
    script = f"import site; site.addsitedir({str(tmp_path / 'far site')!r}); import mine"
    found = subprocess.check_output([PYTHON, "-I", "-c", script], cwd=far, text=True)
    assert found == f"{far}/src/mine/__init__.py\n"


@pytest.mark.exhaustive
@pytest.mark.processes
def test_a_package_without_a_recorded_origin_is_not_taken_from_the_index(tmp_path, monkeypatch):
    (info := tmp_path / "mine.egg-info").mkdir()
    (info / "PKG-INFO").write_text("Metadata-Version: 2.1\nName: mine\nVersion: 1\n")
    (info / "top_level.txt").write_text("mine_module\n")
    (tmp_path / "mine_module.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    packages = InstalledPackages()
    assert [own.requirement for own in packages.packages if own.name == "mine"] == [""]
    name, content = packages.wheels["mine"]
    (tmp_path / name).write_bytes(content)
    flags = ["--offline", "--no-cache", "--python", PYTHON, "--target", tmp_path / "far"]
    subprocess.run([find_uv_bin(), "pip", "install", *flags, tmp_path / name], check=True)
    assert (tmp_path / "far/mine_module.py").exists()


def test_cuda_libraries_of_an_earlier_torch_are_not_mirrored(tmp_path, monkeypatch):
    for name in ("nvidia-nccl-cu12", "nvidia-cuda-runtime-cu12", "nvidia-ml-py"):
        shutil.unpack_archive(write_wheel(tmp_path, name, "1", {}), tmp_path / "site", "zip")
    monkeypatch.syspath_prepend(tmp_path / "site")
    assert [own.name for own in InstalledPackages().packages if "nvidia" in own.name] == ["nvidia-ml-py"]


@pytest.mark.processes
def test_a_terminals_gpu_settings_are_adopted(tmp_path):
    names = ["CUDA_VISIBLE_DEVICES", "CUDA_HOME", "LD_LIBRARY_PATH", "NCCL_DEBUG", "UNRELATED"]
    (tmp_path / ".bashrc").write_text("".join(f"export {name}=3\n" for name in names))
    variables = {"HOME": tmp_path, "SHELL": shutil.which("bash"), "PATH": os.defpath}
    script = f"{shell.READ_LOGIN_VARIABLES}env"
    found = subprocess.check_output(["sh", "-c", script], env=variables, start_new_session=True, text=True)
    assert [name for name in names if f"{name}=3" in found.splitlines()] == names[:-1]


def test_an_environment_is_checked_again_on_other_gpus():
    def needs_check(checked, uses_gpus):
        survey = Survey({}, [], "550.1, 8.6", checked, {}, [], [], "")
        return SetupPlan(None, {}, {}, survey, survey.chosen, [], []).needs_environment(uses_gpus)

    assert needs_check(None, True) and needs_check("580.1, 8.6", True)
    assert not needs_check("550.1, 8.6", True) and not needs_check("580.1, 8.6", False)


@pytest.mark.processes
def test_a_bashrc_that_exits_is_named(tmp_path):
    (tmp_path / ".bashrc").write_text("exit")
    variables = {"HOME": tmp_path, "SHELL": shutil.which("bash"), "PATH": os.defpath}
    assert b"HF_HOME is not used" in subprocess.check_output(
        ["sh", "-c", shell.READ_LOGIN_VARIABLES], env=variables, start_new_session=True
    )


@pytest.mark.python313
@pytest.mark.parametrize("elastic", [False, True])
def test_torchft_is_required_only_by_an_elastic_run(elastic):
    required = {own.name: own.is_required for own in InstalledPackages(elastic).packages}
    assert required["torchft"] == elastic and required["bitsandbytes"] and not required["pytest"]


def test_an_elastic_run_takes_no_remote_python_without_torchft():
    assert InstalledPackages().supports_python("3.15")
    elastic = InstalledPackages(elastic=True)
    assert elastic.supports_python("3.13") and not elastic.supports_python("3.15")


@pytest.mark.processes
@pytest.mark.parametrize(
    "login",
    [
        pytest.param("tcsh", marks=pytest.mark.needs("tcsh")),
        *filter(shutil.which, ["sh", "bash", "zsh", "fish"]),
    ],
)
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
        ({"ssh": ["a"], "env": ["NOT_SET_ANYWHERE"]}, "'NOT_SET_ANYWHERE' is not the name"),
        ({"ssh": ["a"], "env": ["1=hf_value"]}, "NAME=VALUE"),
        ({"ssh": ["a"], "env": [f"A=hf_value {TOKEN}"]}, "give --secret A"),
        ({"machines": 2, "on_finish": "stop hf_value"}, "without --ssh"),
        ({"ssh": ["a"], "processes": 0}, "without --setup"),
        ({"ssh": ["a"], "processes": 0, "setup": True, "machines": 3}, "all machines in --ssh"),
        ({"ssh": ["a"], "processes": -1}, "0 or more"),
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
        assert confirm("Copy?") is agrees
