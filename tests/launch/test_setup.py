"""``--setup`` through a real sshd, with real rsync, pip and uv."""

import json
import os
import shutil
from importlib.metadata import version

import psutil
import pytest
from safetensors.torch import load_file

from tests.launch import images
from tests.launch.base_model import save_base_model
from tests.launch.rig import Machines, needs_namespaces, needs_sshd, wait_until

pytestmark = [needs_namespaces, needs_sshd, pytest.mark.processes]
QLORA = """
import sys, yaml, peft, transformers as hf
from settings import ALPHA
given = yaml.safe_load(open(sys.argv[1]))
train, test = ([dict.fromkeys(["input_ids", "labels"], [*map(int, line.split())]) for line in open(path)]
               for path in given.pop("files"))
quantized = hf.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
model = hf.AutoModelForCausalLM.from_pretrained("base", quantization_config=quantized, device_map="cpu")
model = peft.get_peft_model(model, peft.LoraConfig(lora_alpha=ALPHA, task_type="CAUSAL_LM"))
trainer = hf.Trainer(model, hf.TrainingArguments("out", **given), train_dataset=train, eval_dataset=test)
trainer.train()
trainer.save_model()
"""
RECORDS = """
import json, os, time
with open(".seen", "w") as file:
    json.dump(dict(os.environ), file)
print("recorded " + os.environ["RANK"], flush=True)
while os.path.exists(".wait"):
    time.sleep(0.05)
"""
NAMES = ["-rf", "a  'b' \"c\" $(d) *", "#a", "a:b", "two\nlines", "ü/ß.txt", os.fsdecode(b"\xff")]


@pytest.fixture
def two(tmp_path):
    with Machines(tmp_path, 2, "50mbit") as machines:
        machines.folders[1].rmdir()
        machines.folders[1] = tmp_path / "it's" / "new $HOME!"
        machines.folders[1].mkdir(parents=True)
        yield machines


@pytest.fixture(scope="module")
def index(tmp_path_factory):
    return images.write_index(tmp_path_factory.mktemp("wheels"))


def launch(two, line, status=0, **variables):
    first = two.launch_by_ssh(line, **variables)
    assert first.process.wait() == status, first.output
    return first.output


def write_qlora_job(home):
    save_base_model(home / "base")
    (home / "train.py").write_text(QLORA)
    (home / "settings.py").write_text("ALPHA = 16\n")
    (home / "job.yaml").write_text("{files: [a.txt, b.txt], max_steps: 2, use_cpu: true, report_to: none}")
    for name in ("a.txt", "b.txt"):
        (home / name).write_text("1 2 3 4\n" * 32)


@pytest.mark.exhaustive
def test_qlora_trains_at_the_first_launch_on_an_image_with_another_torch(two, index, tmp_path):
    (home, far), image = two.folders, images.Image(tmp_path, index)
    foreign = {"torch": {"torch.py": ""}, "torchvision": {"torchvision.py": "raise ImportError"}}
    image.install(
        image.python, *(images.write_wheel(tmp_path, name, "1.0", foreign[name]) for name in foreign)
    )
    image.rent(two)
    far.rmdir()
    write_qlora_job(home)
    system = set((tmp_path / "system").rglob("*"))

    output = launch(two, "train.py job.yaml", 2)
    for missing in ("Add --setup", "train.py", "settings.py", "job.yaml", "b.txt", "bitsandbytes", "trl"):
        assert missing in output.partition("is not installed")[2], output
    assert not far.exists() and not (image.home / ".cache").exists()

    output = launch(two, "--setup train.py job.yaml")
    assert "2 workers on 2" in output and "All traffic goes through ssh" in output
    assert all(tensor.any() for tensor in load_file(home / "out/adapter_model.safetensors").values())
    assert set((tmp_path / "system").rglob("*")) == system

    two.folders[1] = tmp_path / "another project"
    output = launch(two, "--setup --dry-run train.py job.yaml out/training_args.bin --output_dir out")
    assert "names out/training_args.bin, which is not copied" in output
    assert "install" not in output and "out (earlier runs)" in output and not two.folders[1].exists()


def test_files_and_secrets_reach_a_machine_whose_environment_fits(two, tmp_path):
    home, far = two.folders
    (tmp_path / ".bashrc").write_text(
        "case $- in *i*) ;; *) return ;; esac\nexport XDG_CACHE_HOME=~/'big disk'\n"
    )
    (server,) = two.rent()
    with (tmp_path / "ssh_config").open("a") as file:  # as providers and users write it
        file.write(f"RemoteCommand tmux\nControlMaster auto\nControlPersist 600\nControlPath {tmp_path}/m\n")
        file.write("ExitOnForwardFailure yes\nLocalForward 127.0.0.1:8888 127.0.0.1:8888\n")
    (home / "ü").mkdir()
    (home / "logs").mkdir()
    for name in [*NAMES, ".env", ".wait", "edited", "same"]:
        (home / name).write_text("1")
    (far / "same").write_text("1")
    (far / "only there").touch()
    (home / "train.py").write_text(RECORDS)
    secret = "hf_0123abc'\"\\n\n%s! $x"
    first = two.launch_by_ssh("--setup --secret WANDB_API_KEY train.py", WANDB_API_KEY=secret)
    first.expect("recorded 1")
    lines = [own.info["cmdline"] for own in psutil.process_iter(["cmdline"]) if own.pid in two.processes(0)]
    (home / ".wait").unlink()
    assert first.end() == 0 and secret[:10] not in f"{lines}{first.output}", first.output
    assert "owner can read" in first.output and "install" not in first.output
    seen = json.loads((far / ".seen").read_text())
    assert (seen["WANDB_API_KEY"], seen["XDG_CACHE_HOME"]) == (secret, f"{tmp_path}/big disk")
    assert all((far / name).read_text() == "1" for name in NAMES) and (far / "logs").is_dir()
    assert {path.name for path in far.glob(".*")} == {".seen", ".hf-decentral"} and not (
        tmp_path / "m"
    ).exists()

    (home / "train.py").write_text(f"{RECORDS}\n")
    output = launch(two, "--tunnel train.py", 2)
    assert "MismatchError" in output and "copy 1 file" in output and "was lost" not in output

    (far / "edited").write_text("2")
    (home / "same").unlink()
    output = launch(two, "--setup --tunnel train.py")
    assert "copy 2 files" in output and "its own version of edited," in output and "move same to" in output
    assert sorted(path.read_text() for path in far.glob(".hf-decentral-replaced/*/*")) == ["1", "2"]
    assert (
        (far / "edited").read_text() == "1" and (far / "only there").exists() and not (far / "same").exists()
    )

    (home / "logs/new").write_text("1")
    images.mount_empty_disk(server.process.pid, far / "logs", "ro")
    output = launch(two, "--setup --tunnel train.py", 2)
    assert "Not all files could be copied" in output and "Read-only file system" in output


@pytest.mark.exhaustive
def test_an_interrupted_setup_resumes_on_the_torch_of_an_activated_environment(two, index, tmp_path):
    (tmp_path / "fewer").mkdir()
    for wheel in index.glob("*.whl"):
        if not wheel.name.startswith(("torch-", "loguru-")):
            (tmp_path / "fewer" / wheel.name).symlink_to(wheel)
    image = images.Image(tmp_path, index)
    image.install(conda := image.add_python(tmp_path / "conda"), "torch", "pip")
    image.add_to_bashrc(f"export PATH={conda.parent}:$PATH")
    image.add_to_bashrc("export HF_HOME=~/workspace")
    image.rent(two, PIP_FIND_LINKS=str(tmp_path / "fewer"))
    # It exits at once, or the runner would import transformers, in Pythons that are not warm.
    (two.folders[0] / "train.py").write_text(f"{RECORDS}os._exit(0)")
    first = two.launch_by_ssh("--setup --tunnel train.py")
    first.expect("Setting up")
    wait_until(lambda: "Checking the environment" in two.read_log())
    first.process.kill()
    wait_until(lambda: len(two.processes(1)) == 1)
    assert not image.environments and not list(image.home.glob(".cache/hf-decentral/*/*/venv"))

    site = tmp_path / "site-packages"
    wheels = [
        images.write_wheel(tmp_path / "fewer", name, "1", {f"{name}.py": ""}) for name in ("old", "new")
    ]
    shutil.unpack_archive(wheels[0], site, "zip")
    output = launch(two, "--setup --tunnel train.py", PYTHONPATH=str(site))
    assert f"on top of {conda.parent}" in output and "could not install loguru," in output
    assert json.loads((two.folders[1] / ".seen").read_text())["HF_HOME"] == f"{image.home}/workspace"

    # As after `pip uninstall old` and `pip install new` at home.
    shutil.rmtree(site)
    shutil.unpack_archive(wheels[1], site, "zip")
    output = launch(two, "--setup --tunnel train.py", PYTHONPATH=str(site))
    assert "install 1 package: new\n  uninstall old\n" in output, output
    (environment,) = image.environments
    assert [path.name for path in environment.glob("venv/lib/*/*/[no][el][wd].py")] == ["new.py"]
    assert "is up to date" in launch(two, "--setup --dry-run train.py", PYTHONPATH=str(site))

    cleaner = two.launch_by_ssh("--yes", "clean")
    assert cleaner.end() == 0 and "remove the environments" in cleaner.output, cleaner.output
    assert not list(image.home.glob(".cache/*"))


@pytest.mark.exhaustive
def test_each_failure_names_its_cause_and_leaves_nothing(two, index, tmp_path):
    def fail(flags=""):
        output = launch(two, f"--setup --tunnel {flags} train.py", 2)
        assert not image.environments and "Traceback" not in output
        assert {path.name for path in two.folders[1].iterdir()} <= {".hf-decentral"}  # the launch's claim
        return output

    (links := tmp_path / "links").symlink_to(tmp_path / "alpha")
    image = images.Image(tmp_path, links)
    image.install(image.python, *index.glob("pip-*.whl"))
    image.rent(two)
    (two.folders[0] / "train.py").touch()
    (two.folders[0] / "data.bin").write_bytes(bytes(2_000_000))
    assert "largest paths are data.bin (2" in fail("--max-copy-mb 1")
    assert "/absent does not run" in fail("--remote-python /absent")
    assert "Expected a package index" in fail()

    (broken := tmp_path / "broken").mkdir()
    (uv,) = index.glob("uv-*.whl")
    (broken / uv.name).symlink_to(uv)
    images.write_wheel(broken, "torch", version("torch"), {"torch.py": "raise OSError('no kernel image')"})
    links.unlink()
    links.symlink_to(broken)
    output = fail()
    assert "torch cannot compute" in output and "no kernel image" in output

    links.unlink()
    links.symlink_to(index)
    server = min(two.processes(1))
    images.mount_empty_disk(server, image.home / ".cache", "size=8m")
    assert "is full" in fail()
    for options, cause in (("size=1m", "files need 2"), ("ro", "cannot be written")):
        images.mount_empty_disk(server, two.folders[1], options)
        assert cause in fail()
    (image.bin / "rsync").unlink()
    assert "is not installed on 10." in fail()
