"""The flags of ``scripts/pretrain_gpt2.py`` in 0.7.0, which copies of that script import."""

from __future__ import annotations

from dataclasses import dataclass
from fractions import Fraction

from hf_decentral.job.config.options import option
from hf_decentral.job.config.settings import SettingFlags
from hf_decentral.tools.experiments import pretraining_flags

SIZES = ("n_layer", "n_head", "n_embd", "block_size")
COUNTS = (*SIZES, "max_steps", "batch_size", "gradient_accumulation_steps", "log_every")  # 1 or more


@dataclass
class Flags(SettingFlags):  # type: ignore[misc]
    """The script's flags. Each may also be set in the --recipe; the command line takes precedence."""

    recipe: str | None = option("YAML file with defaults for all other flags.")
    dataset: str | None = option("File, folder or Hub id (OWNER/NAME[:CONFIG]); default: a small text.")
    dataset_revision: str | None = option(
        "Commit, branch or tag on the Hub; default: the latest, which the run then keeps."
    )
    prepare_only: bool = option("Download and tokenize the data into the cache, then exit.", False)
    text_column: str = option("Column, or JSON key, that holds the text.", "text")
    streaming: bool = option("Tokenize while training, and keep no tokens on disk.", False)
    validation_fraction: float = option("Share held out where the dataset has no validation split.", 0.05)
    paper_protocol: bool = option(
        "Draw validation documents and contexts' offsets at random; give plain gossip buckets of 25 MB.",
        False,
    )
    tokenizer: str = option("Hub name or folder, or bpe:SIZE to train one on the text.", "bpe:2048")
    cache_dir: str | None = option("Where tokens are kept; default: in the Hugging Face cache.")
    average_every: int = option("With gossip, steps between exact means of all workers; 0: none.", 0)
    optim: str | None = option(
        "adamw, adam, sgd, muon, accumadamw, ...; default: adamw; with gossip accumadamw or the algorithm's."
    )
    fused: bool = option("Under All-Reduce, use the fused kernel of adam or adamw.", True)
    n_layer: int = option("Number of layers.", 4)
    n_head: int = option("Number of attention heads.", 4)
    n_embd: int = option("Hidden size.", 128)
    block_size: int = option("Tokens in a context.", 64)
    vocab_size: int | None = option("Rows of the embedding; default: the tokenizer's size.")
    bias: bool = option("Train biases. Without, they are zero and stay zero.", True)
    dropout: float = option("Dropout probability of all layers.", 0.0)
    max_steps: int = option("Optimizer steps.", 200)
    max_seconds: float | None = option("Train this long: --max_steps and --eval_every are scaled to fit.")
    assumed_link: str = option("Bandwidth, as 50mbit, at which sent bytes use up --max_seconds.", "none")
    batch_size: int = option("Contexts in a micro-batch of one worker.", 8)
    gradient_accumulation_steps: int = option(
        "Micro-batches in a step; default: 1, or as the global batch needs."
    )
    global_batch_size: int | None = option("Contexts in a step of all workers; makes --batch_size a maximum.")
    lr: float = option("Highest learning rate.", 1e-3)
    min_lr: float | None = option("Last learning rate; default: by --min_lr_ratio.")
    warmup_steps: int = option("Steps in which the learning rate rises to --lr.", 20)
    embedding_scale: float | None = option("Multiplies --lr for the embeddings; try the worker count.")
    step_scale: float | None = option("Multiplies AccumAdam's steps, but not its weight decay; default: 1.")
    weight_decay: float = option("Decay of matrices only; an L2 penalty under adam and accumadam.", 0.1)
    beta1: float = option("First beta of Adam.", 0.9)
    beta2: float = option("Second beta of Adam.", 0.98)
    clip: float = option("Largest norm of a worker's gradient; 0: unlimited.", 1.0)
    mixed_precision: str | None = option("no, bf16 or fp16; default: as launched.")
    compile: bool = option("Compile the model with torch.compile.", False)
    one_core: bool = option("Without GPUs, keep each worker on one core, for a fair comparison.", False)
    seed: int = option("Seed of the weights, of dropout and of the order of the data.", 0)
    output_dir: str = option("Folder for metrics, checkpoints and the model.", "runs/pretrain_gpt2")
    baseline: str | None = option("Folder of a finished run: the summary says when its loss was reached.")
    log_every: int = option("Steps between lines of metrics.jsonl.", 10)
    eval_every: int = option("Steps between validations of the consensus; 0: only at the end.", 100)
    eval_contexts: int = option("Validation contexts, over all workers; 0: all there are.", 512)
    save_every: int = option("Steps between checkpoints; 0: only after SIGTERM or Ctrl-C.", 0)
    resume: bool = option("Resume from the last complete checkpoint in --output_dir.", False)
    auto_resume: bool = option("Resume if there is a checkpoint, else start; for jobs that restart.", False)
    report_to: str = option("Comma-separated Accelerate trackers: tensorboard, wandb; or none.", "none")
    min_lr_ratio: float | None = option("Last learning rate as a share of --lr; default: a tenth.")

    def __post_init__(self) -> None:
        if self.min_lr is None and self.min_lr_ratio is not None:
            self.min_lr = self.min_lr_ratio * self.lr


def check_settings(s: Flags) -> None:
    """Reject invalid settings before the data is downloaded and tokenized."""
    pretraining_flags.check_pretraining_flags(s)


def split_batch(s: Flags, processes: int) -> tuple[Fraction, int]:
    """Return the mean size of a micro-batch, and their number in a step of one process."""
    return pretraining_flags.split_batch(s, processes)
