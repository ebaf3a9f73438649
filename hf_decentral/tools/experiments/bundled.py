"""Copy the scripts, recipes and launch files that ship with the package into a folder."""

from __future__ import annotations

from pathlib import Path

from hf_decentral.errors import LaunchError, SettingsError, not_writable_error
from hf_decentral.utils.files import write_text

_PACKAGE = Path(__file__).resolve().parents[2]
# The benchmarks that run without the repository. They are copied into scripts/, and pyproject.toml lists them
# for the wheel.
_BENCHMARKS = (
    "benchmark_balance.py",
    "benchmark_remote.py",
    "compare_quality.py",
    "compare_stragglers.py",
    "fault_drill.py",
    "fault_drill_job.py",
    "host_work.py",
    "plans/",
    "simulated_all_reduce.py",
    "sshd.py",
)
_ESSENTIAL = (
    "accelerate_configs/auto.yaml",
    "accelerate_configs/decentralized_aer.yaml",
    "scripts/examples/train.py",
)


def copy_bundled_files(folder: Path, include_all: bool, force: bool) -> dict[str, list[str]]:
    """Copy the scripts, recipes and launch files that ship with the package into ``folder``, and return their
    names under the keys ``copied``, ``unchanged`` and ``kept``.

    Args:
        include_all: copy every file, and not only the example and its two launch files.
        force: overwrite files that differ, instead of keeping them.
    """
    if folder.exists() and not folder.is_dir():
        raise SettingsError(f"{str(folder)!r} is a file", "expected a folder", "name another path")
    result: dict[str, list[str]] = {"copied": [], "unchanged": [], "kept": []}
    for name, source in _find_bundled_files().items():
        # Any other file from an earlier init is still compared, and updated by --force.
        if include_all or name in _ESSENTIAL or (folder / name).exists():
            result[_copy_file(source, folder / name, force)].append(name)
    return result


def _copy_file(source: Path, target: Path, force: bool) -> str:
    content = source.read_bytes()
    try:
        existing = target.read_bytes() if target.exists() else None
    except OSError as error:
        raise not_writable_error(target, str(error)) from error
    if existing == content:
        return "unchanged"
    if existing is not None and not force:
        return "kept"
    write_text(target, content.decode())
    return "copied"


def _find_bundled_files() -> dict[str, Path]:
    """Return the paths of the bundled scripts, recipes and launch files, by the names of their copies."""
    files = {f"accelerate_configs/{name}": path for name, path in _list_folder("accelerate_configs").items()}
    scripts = _list_folder("scripts")
    scripts.pop("README.md", None)  # it describes the repository
    benchmarks = _list_folder("benchmarks")
    scripts |= {name: path for name, path in benchmarks.items() if name.startswith(_BENCHMARKS)}
    return files | {f"scripts/{name}": path for name, path in scripts.items()}


def _list_folder(name: str) -> dict[str, Path]:
    """Return a bundled folder's files by relative name. A wheel has it in the package, a clone beside it."""
    root = next((path for path in (_PACKAGE / f"_{name}", _PACKAGE.parent / name) if path.is_dir()), None)
    if root is None:
        raise LaunchError(
            f"this installation has no {name} folder", f"expected it in {_PACKAGE}", "install it again"
        )
    files = {}
    for path in sorted(root.rglob("*")):
        relative = path.relative_to(root)
        hidden = any(part.startswith((".", "__pycache__")) for part in relative.parts)
        if path.is_file() and not hidden:
            files[relative.as_posix()] = path
    return files
