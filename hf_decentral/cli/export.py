"""``hf-decentral export``: turn any checkpoint into one that a script without this package reads."""

from __future__ import annotations

from dataclasses import MISSING, dataclass
from pathlib import Path

from hf_decentral.cli.app import console
from hf_decentral.job.config.options import option


@dataclass(frozen=True)
class ExportCommand:
    """Write a checkpoint's averaged model and mean optimizer state in the stock format.

    from_pretrained reads the new folder, and a stock Trainer or Accelerator resumes from it with AdamW, under
    the job's library: DDP, FSDP or ZeRO. It takes any checkpoint of this package, also one that a stopped run
    has saved without a model file. If the machines share no disk, first copy their decentral_worker_N.pt
    files into one folder.
    """

    checkpoint: Path = option("The checkpoint's folder, which is not changed.", MISSING, positional=True)
    output: Path = option("The new folder.", MISSING, positional=True)
    model_only: bool = option("Leave out the state of the optimizer and of training.", False)
    max_grad_norm: float = option(
        "The Trainer's clipping threshold, or 0 for none. Adam's second moment depends on it.",
        1.0,
        metavar="NORM",
    )
    float32: bool = option("Write the model in float32, from ZeRO's master weights.", False)
    unsharded: bool = option("Leave out the files of FSDP or ZeRO, to resume under DDP or on one GPU.", False)
    processes: int | None = option(
        "The GPUs of the stock ZeRO job; by default as many as saved.", metavar="N"
    )

    def run(self) -> None:
        """Write the new folder, and say what it holds."""
        from hf_decentral.features.export.export import export_checkpoint

        notes = export_checkpoint(
            self.checkpoint,
            self.output,
            self.model_only,
            self.max_grad_norm,
            float32=self.float32,
            unsharded=self.unsharded,
            processes=self.processes,
        )
        console.out("\n".join(notes), highlight=False)
