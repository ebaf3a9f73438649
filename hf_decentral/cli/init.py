"""``hf-decentral init``: copy the bundled scripts, recipes and launch files into a folder."""

from __future__ import annotations

import shlex
from dataclasses import dataclass
from pathlib import Path

from hf_decentral.cli.app import console
from hf_decentral.job.config.options import option
from hf_decentral.tools.experiments.bundled import copy_bundled_files
from hf_decentral.utils.files import get_docs_page_path, write_json

_ONE_MACHINE = (
    "accelerate launch --config_file accelerate_configs/decentralized_aer.yaml scripts/examples/train.py "
    "--optim accumadam --output_dir runs/accumadam"
)
_THE_REST = "`hf-decentral init --all` adds the other configs, scripts and Slurm files."
_SEVERAL_NODES = "For several nodes, take accelerate_configs/auto.yaml, which lets the job choose its method."


@dataclass(frozen=True)
class InitCommand:
    """Copy an example script and two config files into a folder.

    Existing files that differ from the bundled ones are kept, unless --force is given.
    """

    folder: Path = option(
        "Destination, created if needed. Default: the current folder.", Path(), positional=True
    )
    force: bool = option("Overwrite files that differ.", False)
    json: Path | None = option("Write the result to this JSON file.")
    all: bool = option("Also copy the other config files, scripts, recipes and Slurm files.", False)

    def run(self) -> None:
        """Copy the bundled scripts, recipes and launch files, and print what was done."""
        result = copy_bundled_files(self.folder, self.all, self.force)
        lines = [_describe_copies(self.folder, len(result["copied"]), len(result["unchanged"]))]
        lines += [f"Kept your version of {name} (--force overwrites it)." for name in result["kept"]]
        if not self.all:
            lines.append(_THE_REST)
        lines += ["Try:", f"  cd {shlex.quote(str(self.folder.absolute()))}", f"  {_ONE_MACHINE}"]
        lines += [_SEVERAL_NODES, f"To launch it, read {get_docs_page_path('start/cluster.md')}"]
        console.out("\n".join(lines), highlight=False)
        write_json(self.json, result)


def _describe_copies(folder: Path, copied: int, unchanged: int) -> str:
    noun = "file" if copied == 1 else "files"
    text = f"Copied {copied} {noun} into {folder.absolute()}"
    if unchanged:
        text += f"; {unchanged} {'was' if unchanged == 1 else 'were'} up to date already"
    return f"{text}."
