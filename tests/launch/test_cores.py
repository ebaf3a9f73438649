"""A container's CPU quota limits the threads of its workers."""

import pytest

from hf_decentral.launch import devices


@pytest.mark.parametrize(
    ("name", "quota", "cores"),
    [
        ("cpu.max", "765000 100000", 7),
        ("cpu.max", "max 100000", 48),
        ("cpu/cpu.cfs_quota_us", "765000", 7),
        ("cpu/cpu.cfs_quota_us", "50000", 1),
        ("cpu/cpu.cfs_quota_us", "-1", 48),
    ],
)
def test_quotas_of_both_cgroup_versions(tmp_path, monkeypatch, name, quota, cores):
    (tmp_path / "cpu").mkdir()
    (tmp_path / "cpu/cpu.cfs_period_us").write_text("100000\n")
    (tmp_path / name).write_text(f"{quota}\n")
    monkeypatch.setattr(devices, "_CGROUP", tmp_path)
    monkeypatch.setattr(devices.os, "sched_getaffinity", lambda _: range(96))
    monkeypatch.setattr(devices.psutil, "cpu_count", lambda logical: 48)
    assert devices.count_cores() == cores
