"""Pretrain GPT-2 with gossip or with All-Reduce, in a plain Accelerate loop.

    accelerate launch --config_file accelerate_configs/decentralized_aer.yaml scripts/pretrain_gpt2.py \\
        --recipe scripts/recipes/gpt2_tiny.yaml --dataset my/texts --output_dir runs/mine
    torchrun --nproc-per-node 4 scripts/pretrain_gpt2.py --topology allreduce --max_steps 500

Copy this file to try another model, loss or schedule: each has a function below. Gossip needs the three
lines marked (*). The harness does the bookkeeping of a benchmark: it writes metrics.jsonl, checkpoints/ and
summary.json into --output_dir, and has flags of its own, which --help lists.
"""

from __future__ import annotations

import sys
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from accelerate import Accelerator
from accelerate.utils import set_seed
from transformers import AutoModelForCausalLM, GPT2Config
from transformers.optimization import get_cosine_with_min_lr_schedule_with_warmup

from hf_decentral import DecentralizedPlugin
from hf_decentral.errors import exit_without_traceback, out_of_range_error
from hf_decentral.tools.experiments import (
    PretrainingFlags,
    PretrainingHarness,
    option,
    parse_flags_and_recipe,
    resolve_optimizer_name,
)
from hf_decentral.tools.text import TextData, allow_flash_attention, copy_to_device, load_text


@dataclass
class Settings(PretrainingFlags):
    """The script's flags. Each may also be set in the --recipe; the command line takes precedence."""

    # Data
    dataset: str | None = option("File, folder or Hub id (OWNER/NAME[:CONFIG]); default: a small text.")
    text_column: str = option("Column, or JSON key, that holds the text.", "text")
    streaming: bool = option("Tokenize while training, and keep no tokens on disk.", False)
    validation_fraction: float = option("Share held out where the dataset has no validation split.", 0.05)
    eval_contexts: int = option("Validation contexts, over all workers; 0: all there are.", 512)
    tokenizer: str = option("Hub name or folder, or bpe:SIZE to train one on the text.", "bpe:2048")
    cache_dir: str | None = option("Where tokens are kept; default: in the Hugging Face cache.")
    block_size: int = option("Tokens in a context.", 64)

    # Model
    n_layer: int = option("Number of layers.", 4)
    n_head: int = option("Number of attention heads.", 4)
    n_embd: int = option("Hidden size.", 128)
    vocab_size: int | None = option("Rows of the embedding; default: the tokenizer's size.")
    bias: bool = option("Train biases. Without, they are zero and stay zero.", True)
    dropout: float = option("Dropout probability of all layers.", 0.0)
    mixed_precision: str | None = option("no, bf16 or fp16; default: as launched.")
    compile: bool = option("Compile the model with torch.compile.", False)

    # Training
    seed: int = option("Seed of the weights, of dropout and of the order of the data.", 0)
    max_steps: int = option("Optimizer steps.", 200)
    batch_size: int = option("Contexts in a micro-batch of one worker.", 8)
    gradient_accumulation_steps: int = option("Micro-batches in a step; default: 1, or as many as needed.")
    global_batch_size: int | None = option("Contexts in a step of all workers; makes --batch_size a maximum.")

    # Optimizer and schedule
    optim: str | None = option(
        "adamw, adam, sgd, muon, accumadamw, ...; default: adamw; with gossip accumadamw or the algorithm's."
    )
    lr: float = option("Highest learning rate.", 1e-3)
    min_lr: float | None = option("Last learning rate; default: by --min_lr_ratio.")
    min_lr_ratio: float | None = option("Last learning rate as a share of --lr; default: a tenth.")
    warmup_steps: int = option("Steps in which the learning rate rises to --lr.", 20)
    weight_decay: float = option("Decay of matrices only, as in AdamW.", 0.1)
    beta1: float = option("First beta of Adam.", 0.9)
    beta2: float = option("Second beta of Adam.", 0.98)
    clip: float = option("Clip gradients at this norm; 0: no clipping.", 1.0)
    embedding_scale: float | None = option("Multiplies --lr for the embeddings; try the worker count.")
    step_scale: float | None = option("Multiplies AccumAdam's steps, but not its weight decay; default: 1.")
    fused: bool = option("Under All-Reduce, use the fused kernel of adam or adamw.", True)
    fused_accumadam: bool = option(
        "Compile AccumAdam's kernel even if the run is too short to repay it.", False
    )

    def __post_init__(self) -> None:
        if self.min_lr is None and self.min_lr_ratio is not None:
            self.min_lr = self.min_lr_ratio * self.lr


def load_data(settings: Settings) -> TextData:
    """Download and tokenize the text, unless the cache has it."""
    return load_text(
        settings.dataset,
        settings.tokenizer,
        text_column=settings.text_column,
        validation_fraction=settings.validation_fraction,
        streaming=settings.streaming,
        cache_dir=settings.cache_dir,
        paper_protocol=settings.paper_protocol,
        revision=settings.dataset_revision,
    )


def build_model(settings: Settings, tokenizer: Any) -> Any:
    """Return a new model. Swap its config, or return any module that maps ``input_ids`` to a loss."""
    vocab_size = len(tokenizer) if settings.vocab_size is None else settings.vocab_size
    if vocab_size < len(tokenizer):
        expected = f"{len(tokenizer)} (tokenizer) or more"
        raise out_of_range_error("--vocab_size", vocab_size, expected, "raise it")
    config = GPT2Config(
        vocab_size=vocab_size,
        n_positions=settings.block_size,
        n_layer=settings.n_layer,
        n_head=settings.n_head,
        n_embd=settings.n_embd,
        resid_pdrop=settings.dropout,
        embd_pdrop=settings.dropout,
        attn_pdrop=settings.dropout,
        bos_token_id=tokenizer.eos_token_id,
        eos_token_id=tokenizer.eos_token_id,
    )
    model = AutoModelForCausalLM.from_config(config)
    allow_flash_attention(model)
    model.loss_type = "ForCausalLM"  # transformers would fall back to this loss, but with a warning
    # A model that returned its logits would have to store them, and convert them to float32.
    model.forward = partial(compute_loss, settings, model)
    if not settings.bias:  # GPT-2 cannot be built without biases, but frozen ones stay zero
        for name, parameter in model.named_parameters():
            if name.endswith(".bias"):
                parameter.requires_grad_(False)
    return model


def compute_loss(settings: Settings, model: Any, input_ids: torch.Tensor) -> torch.Tensor:
    """Return the mean loss of a batch. This function serves as the model's ``forward``.

    Add a term of your own under ``if model.training``, so that validation losses stay comparable.
    """
    output = type(model).forward(model, input_ids=input_ids, labels=input_ids, use_cache=False)
    return output.loss


def build_optimizer(settings: Settings, plugin: DecentralizedPlugin, model: Any) -> torch.optim.Optimizer:
    """Return the optimizer that --optim names. An argument of None keeps that optimizer's default."""
    name = resolve_optimizer_name(settings.optim)
    is_fused = settings.fused and not plugin.gossips and name in ("adam", "adamw")
    is_fused |= settings.fused_accumadam and name.startswith("accumadam")
    return plugin.optimizer(  # (*)
        model,
        name,
        lr=settings.lr,
        weight_decay=settings.weight_decay,
        betas=None if name == "sgd" else (settings.beta1, settings.beta2),
        embedding_scale=settings.embedding_scale,
        step_scale=settings.step_scale,
        fused=True if is_fused else None,
    )


def build_scheduler(settings: Settings, optimizer: torch.optim.Optimizer, warmup: int) -> Any:
    """Return a linear warm-up, followed by a cosine decay to the last learning rate."""
    min_lr = settings.lr / 10 if settings.min_lr is None else settings.min_lr
    return get_cosine_with_min_lr_schedule_with_warmup(optimizer, warmup, settings.max_steps, min_lr=min_lr)


@torch.no_grad()
def compute_validation_loss(plugin: DecentralizedPlugin, model: Any, batches: list[torch.Tensor]) -> float:
    """Return the mean loss over the validation batches of all workers."""
    accelerator = plugin.accelerator
    # By default, Accelerate would remove DDP from the compiled model that is being trained.
    model = accelerator.unwrap_model(model, keep_torch_compile=False)
    model.eval()
    loss_sum = torch.zeros((), device=accelerator.device)
    most_batches = max(plugin.handler.gather(len(batches)))
    with accelerator.autocast():
        for batch in batches:
            loss = model(input_ids=copy_to_device(batch, accelerator.device))
            loss_sum += loss.float() * len(batch)
        # Processes that shard a model must all call it equally often.
        for _ in range(most_batches - len(batches)):
            model(input_ids=torch.zeros(1, 2, dtype=torch.long, device=accelerator.device))
    model.train()
    contexts = sum(len(batch) for batch in batches)
    all_sums, all_contexts = zip(*plugin.handler.gather((loss_sum.item(), contexts)), strict=True)
    return sum(all_sums) / sum(all_contexts)


def main(arguments: list[str]) -> None:
    settings = parse_flags_and_recipe(Settings, arguments, "Pretrain GPT-2, with gossip or with All-Reduce.")
    harness = PretrainingHarness(settings)
    if settings.prepare_only:
        harness.fill_data_cache(load_data)
        return

    accelerator = Accelerator(
        mixed_precision=settings.mixed_precision,
        dynamo_backend="inductor" if settings.compile else None,
        step_scheduler_with_optimizer=False,  # or the scheduler would step once for each process
        **harness.set_up_process(),
    )
    plugin = DecentralizedPlugin(**harness.choose_plugin_settings()).attach(accelerator)  # (*)
    harness.open_run(plugin)

    set_seed(settings.seed)
    with harness.allow_slow_hosts():
        data = load_data(settings)
        train_batches, validation_batches = harness.make_batches(data)
        model = build_model(settings, data.tokenizer)

    optimizer = build_optimizer(settings, plugin, model)
    warmup_steps = min(settings.warmup_steps, settings.max_steps // 2)
    scheduler = build_scheduler(settings, optimizer, warmup_steps)
    harness.fit_schedule_to_time_limit(scheduler, warmup_steps)
    model, optimizer, scheduler = harness.prepare(model, optimizer, scheduler)
    set_seed(settings.seed, device_specific=True)  # the workers have equal weights, but not equal dropout

    def validate() -> dict[str, float]:
        with plugin.averaged(model):  # (*) the model holds the mean of all workers' weights
            return {"val_loss": compute_validation_loss(plugin, model, validation_batches)}

    for _step in harness.steps():
        with harness.track_step():
            loss_sum = torch.zeros((), device=accelerator.device)
            for _ in range(settings.gradient_accumulation_steps):
                with accelerator.accumulate(model):
                    input_ids = copy_to_device(next(train_batches), accelerator.device)
                    loss = model(input_ids=input_ids)
                    # Micro-batches may differ in size, and all contexts must count equally.
                    accelerator.backward(loss * float(len(input_ids) / harness.mean_batch_size))
                    if accelerator.sync_gradients and settings.clip > 0:
                        accelerator.clip_grad_norm_(model.parameters(), settings.clip)
                    optimizer.step()
                    if accelerator.sync_gradients:
                        scheduler.step()
                    optimizer.zero_grad()
                loss_sum += loss.detach()
            harness.log_and_save(loss_sum / settings.gradient_accumulation_steps, validate)

    harness.save_model(data.tokenizer)  # the mean of all workers, for from_pretrained
    harness.finish()
    accelerator.end_training()


if __name__ == "__main__":
    with exit_without_traceback():
        main(sys.argv[1:])
