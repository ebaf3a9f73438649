"""A machine whose GPUs torch cannot use stops, instead of training on CPUs."""

import pytest
import torch

from hf_decentral import DecentralizedTrainingArguments
from hf_decentral.errors import LaunchError
from hf_decentral.launch.devices import find_gpus
from hf_decentral.plugin.devices import should_use_cpu
from hf_decentral.tools.bench.doctor import check_torch_build
from hf_decentral.utils import gpus

OLD_DRIVER = "The NVIDIA driver on your system is too old (found version 12020)"


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """Return the folders of a machine's device files and of one PCI device, with a driver that is too old."""

    def fail():
        raise RuntimeError(f"{OLD_DRIVER}. Please update your GPU driver.")

    for name in gpus.CPU_VARIABLES:
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: False)
    monkeypatch.setattr(torch.cuda, "init", fail)
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    monkeypatch.setattr(gpus, "_DEVICE_FILES", tmp_path)
    monkeypatch.setattr(gpus, "_PCI_DEVICES", tmp_path)
    (tmp_path / "card").mkdir()
    return tmp_path, tmp_path / "card"


@pytest.mark.parametrize("start", [should_use_cpu, find_gpus, lambda: DecentralizedTrainingArguments("out")])
def test_an_old_driver_stops_every_way_to_start(start, machine):
    (machine[0] / "nvidia0").touch()
    with pytest.raises(LaunchError, match=r"(?s)too old \(found version 12020\).*CUDA 13.0 or later"):
        start()


def test_doctor_names_the_driver(machine):
    (machine[0] / "nvidia0").touch()
    (devices,) = (check for check in check_torch_build({}) if check.name == "devices")
    assert devices.status == "fail" and OLD_DRIVER in devices.found and "nvidia-smi" in devices.fix


@pytest.mark.parametrize(
    ("cuda", "cure"), [("13.0", "load NVIDIA's driver"), (None, "a CUDA build of torch")]
)
def test_a_card_without_a_driver_or_a_cuda_build_stops_the_run(cuda, cure, machine, monkeypatch):
    (machine[1] / "vendor").write_text("0x10de\n")
    (machine[1] / "class").write_text("0x030200\n")
    monkeypatch.setattr(torch.version, "cuda", cuda)
    with pytest.raises(LaunchError, match=cure):
        should_use_cpu()


@pytest.mark.parametrize(("name", "value"), [("ACCELERATE_USE_CPU", "true"), ("CUDA_VISIBLE_DEVICES", "")])
def test_cpus_can_still_be_requested(name, value, machine, monkeypatch):
    (machine[0] / "nvidia0").touch()
    monkeypatch.setenv(name, value)
    assert should_use_cpu() and find_gpus() == []


@pytest.mark.parametrize(("vendor", "kind"), [("0x8086", "0x030000"), ("0x10de", "0x020000")])
def test_other_cards_are_no_reason_to_stop(vendor, kind, machine):
    (machine[1] / "vendor").write_text(vendor)
    (machine[1] / "class").write_text(kind)
    assert should_use_cpu()
