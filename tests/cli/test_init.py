"""``hf-decentral init``."""

import shutil
from pathlib import Path

import pytest
from typer.testing import CliRunner

from hf_decentral.cli import init
from hf_decentral.cli.app import build_app
from hf_decentral.errors import SettingsError
from hf_decentral.tools.experiments import bundled

ROOT = Path(__file__).resolve().parents[2]
CONFIG = "accelerate_configs/decentralized_aer.yaml"


@pytest.mark.parametrize("installed", [False, True])
def test_it_copies_what_the_suggested_command_needs(tmp_path, monkeypatch, installed):
    if installed:
        for name in ("scripts", "benchmarks", "accelerate_configs"):
            shutil.copytree(ROOT / name, tmp_path / "package" / f"_{name}")
        monkeypatch.setattr(bundled, "_PACKAGE", tmp_path / "package")
    folder = tmp_path / "my [red] runs"
    result = CliRunner().invoke(build_app("init"), ["init", str(folder)])
    assert result.exit_code == 0 and f"cd '{folder}'" in result.output
    assert "train.py --optim accumadam" in result.output and "--ssh" not in result.output
    for name in (CONFIG, "scripts/examples/train.py"):
        assert name in result.output and (folder / name).read_bytes() == (ROOT / name).read_bytes()
    assert "auto.yaml" in result.output and (folder / "accelerate_configs/auto.yaml").is_file()
    assert not [*folder.rglob("*.pyc"), *folder.rglob("check_planner.py")]


def test_the_other_files_are_copied_on_request(tmp_path, capsys):
    init.InitCommand(tmp_path).run()
    copied = {path.relative_to(tmp_path).as_posix() for path in tmp_path.rglob("*") if path.is_file()}
    assert copied == {CONFIG, "accelerate_configs/auto.yaml", "scripts/examples/train.py"}
    assert "init --all" in capsys.readouterr().out
    init.InitCommand(tmp_path, all=True).run()
    assert "init --all" not in capsys.readouterr().out
    assert len(list((tmp_path / "accelerate_configs").iterdir())) == 5
    scripts = ("pretrain_gpt2.py", "fault_drill.py", "examples/gan.py", "plans/codecs.yaml")
    for name in (*scripts, "slurm/train.sbatch", "recipes/gpt2_tiny.yaml"):
        assert (tmp_path / "scripts" / name).is_file()
    assert not [*tmp_path.rglob("check_planner.py")]
    (tmp_path / "scripts/fault_drill.py").write_text("old")
    init.InitCommand(tmp_path, force=True).run()
    assert (tmp_path / "scripts/fault_drill.py").read_text() != "old"


def test_the_first_line_counts_the_files(tmp_path, capsys):
    init.InitCommand(tmp_path).run()
    count = sum(path.is_file() for path in tmp_path.rglob("*"))
    assert capsys.readouterr().out.startswith(f"Copied {count} files into {tmp_path}.\n")
    (tmp_path / CONFIG).unlink()
    init.InitCommand(tmp_path).run()
    assert f"Copied 1 file into {tmp_path}; {count - 1} were up to date already." in capsys.readouterr().out


def test_edits_survive_unless_forced(tmp_path, capsys):
    init.InitCommand(tmp_path).run()
    (tmp_path / CONFIG).write_text("mine")
    init.InitCommand(tmp_path).run()
    assert (
        tmp_path / CONFIG
    ).read_text() == "mine" and f"your version of {CONFIG}" in capsys.readouterr().out
    init.InitCommand(tmp_path, force=True).run()
    assert (tmp_path / CONFIG).read_bytes() == (ROOT / CONFIG).read_bytes()
    with pytest.raises(SettingsError, match="is a file"):
        init.InitCommand(tmp_path / CONFIG).run()
