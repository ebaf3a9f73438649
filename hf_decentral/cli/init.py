"""``hf-decentral init``: copy the bundled scripts, recipes and launch files into a folder."""

from __future__ import annotations

import shlex
from dataclasses import dataclass
from pathlib import Path

from hf_decentral.cli.app import argument, console, flag
from hf_decentral.errors import LaunchError, SettingsError, not_writable
from hf_decentral.files import write_json, write_text

_PACKAGE = Path(__file__).resolve().parents[1]
_FOLDERS = ("accelerate_configs", "scripts")
_MAINTENANCE = "maintenance"
_ESSENTIAL = (
    "accelerate_configs/",
    "scripts/pretrain_gpt2.py",
    "scripts/finetune_translation.py",
    "scripts/benchmark.py",
    "scripts/examples/train.py",
    "scripts/recipes/",
    "scripts/slurm/",
)
_FIRST_RUN = (
    "accelerate launch --config_file accelerate_configs/decentralized_aer.yaml scripts/examples/train.py "
    "--output_dir runs/gossip"
)


@dataclass(frozen=True)
class Init:
    """Copy the training scripts, recipes and launch files into a folder.

    Existing files that differ from the bundled ones are kept, unless --force is given.
    """

    folder: Path = argument("Destination, created if needed. Default: the current folder.", Path())
    force: bool = flag(False, "Overwrite files that differ.")
    json: Path | None = flag(None, "Write the result there as JSON.")
    all: bool = flag(False, "Also copy the research scripts, their plans and the other examples.")

    def run(self) -> None:
        """Copy the files and report what was done."""
        if self.folder.exists() and not self.folder.is_dir():
            raise SettingsError(f"{str(self.folder)!r} is a file", "expected a folder", "name another path")
        result: dict[str, list[str]] = {"copied": [], "unchanged": [], "kept": []}
        for name, source in _bundled_files().items():
            # A research script from an earlier init is still compared, and updated by --force.
            if self.all or name.startswith(_ESSENTIAL) or (self.folder / name).exists():
                result[self._copy(source, self.folder / name)].append(name)
        lines = [f"{self.folder}: " + ", ".join(f"{len(names)} {kind}" for kind, names in result.items())]
        lines += [f"Kept your version of {name} (--force overwrites it)." for name in result["kept"]]
        lines += ["Try:", f"  cd {shlex.quote(str(self.folder.absolute()))}", f"  {_FIRST_RUN}"]
        console.out("\n".join(lines), highlight=False)
        write_json(self.json, result)

    def _copy(self, source: Path, target: Path) -> str:
        content = source.read_bytes()
        try:
            existing = target.read_bytes() if target.exists() else None
        except OSError as error:
            raise not_writable(target, str(error)) from error
        if existing == content:
            return "unchanged"
        if existing is not None and not self.force:
            return "kept"
        write_text(target, content.decode())
        return "copied"


def _bundled_files() -> dict[str, Path]:
    """Return the files by relative name. A wheel has them inside the package, a clone beside it."""
    files = {}
    for name in _FOLDERS:
        root = next((path for path in (_PACKAGE / f"_{name}", _PACKAGE.parent / name) if path.is_dir()), None)
        if root is None:
            raise LaunchError(
                f"this installation has no {name} folder", f"expected it in {_PACKAGE}", "install it again"
            )
        for path in sorted(root.rglob("*")):
            relative = path.relative_to(root)
            hidden = any(part.startswith((".", "__pycache__", _MAINTENANCE)) for part in relative.parts)
            # Maintenance scripts are also linked from the top folder; in a wheel those links are copies.
            if path.is_file() and not hidden and not (root / _MAINTENANCE / relative).exists():
                files[f"{name}/{relative.as_posix()}"] = path
    return files
