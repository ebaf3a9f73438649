"""The functions that ``scripts/pretrain_gpt2.py`` defined up to 0.7.0, for programs that import them."""

from __future__ import annotations

import logging
import math
import shutil
import statistics
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from datetime import timedelta
from fractions import Fraction
from functools import partial
from pathlib import Path
from typing import Any

import torch
from accelerate import Accelerator
from accelerate.utils import InitProcessGroupKwargs, ProjectConfiguration, set_seed
from tqdm import tqdm
from transformers import GPT2LMHeadModel
from transformers.optimization import get_cosine_with_min_lr_schedule_with_warmup

from hf_decentral import DecentralizedPlugin
from hf_decentral._former import gpt2_flags
from hf_decentral.errors import out_of_range_error
from hf_decentral.tools.experiments import (
    RunFolder,
    ThroughputMeter,
    TrainingDuration,
    can_resume,
    complete_summary,
    create_progress_bar,
    estimate_consensus_distance,
    get_host_output_folder,
    get_hyperparameters,
    get_settings_from_flags,
    identity,
    is_quantized,
    kept_flags,
    mark_unfinished,
    restore_torch_reducer,
    should_use_cpu,
    tune_ddp,
    wait_for_data_preparation,
)
from hf_decentral.tools.text import TextData, build_gpt2, copy_to_device, load_text

Settings = gpt2_flags.Flags
check_settings = gpt2_flags.check_settings
split_batch = gpt2_flags.split_batch

COUNTS = gpt2_flags.COUNTS
SIZES = gpt2_flags.SIZES
TEXT = ("dataset", "text_column", "tokenizer", "streaming", "validation_fraction")
FIXED = (*SIZES, *TEXT, "vocab_size", "bias", "optim", "seed")  # may not change on resume
SCHEDULE = ("lr", "min_lr", "warmup_steps", "clip", "eval_every", "average_every")
SAME = (*SCHEDULE, "seed", "batch_size", "gradient_accumulation_steps", "global_batch_size")  # on all hosts


def build_model(s: Settings, tokenizer: Any) -> GPT2LMHeadModel:
    """Return a randomly initialized GPT-2 of transformers that returns only its loss."""
    vocabulary = len(tokenizer) if s.vocab_size is None else s.vocab_size
    if vocabulary < len(tokenizer):
        raise out_of_range_error(
            "--vocab_size", vocabulary, f"{len(tokenizer)} (tokenizer) or more", "raise it"
        )
    return build_gpt2(
        vocab_size=vocabulary,
        n_positions=s.block_size,
        n_layer=s.n_layer,
        n_head=s.n_head,
        n_embd=s.n_embd,
        resid_pdrop=s.dropout,
        embd_pdrop=s.dropout,
        attn_pdrop=s.dropout,
        bos_token_id=tokenizer.eos_token_id,
        eos_token_id=tokenizer.eos_token_id,
        bias=s.bias,
    )


def load_data(s: Settings) -> TextData:
    """Download and tokenize the text, unless the cache has it."""
    return load_text(
        s.dataset,
        s.tokenizer,
        text_column=s.text_column,
        validation_fraction=s.validation_fraction,
        streaming=s.streaming,
        cache_dir=s.cache_dir,
        paper_protocol=s.paper_protocol,
        revision=s.dataset_revision,
    )


@dataclass
class Run:
    """The objects of a training run, and its current step."""

    settings: Settings
    accelerator: Accelerator
    plugin: DecentralizedPlugin
    folder: RunFolder
    model: torch.nn.Module
    optimizer: Any
    scheduler: Any
    batches: Any  # this worker's endless batches, [contexts, block_size] each
    mean_batch: Fraction  # contexts; micro-batches differ by one if they do not divide the global batch
    held_out: list[torch.Tensor]  # this worker's part of the validation contexts
    tokenizer: Any
    meter: ThroughputMeter
    length: TrainingDuration
    identity: dict[str, str]  # of model, tokenizer and data
    step: int = 0
    other_steps: int = 0  # with a lighthouse, the sum of the steps that the other live hosts took

    @property
    def same(self) -> dict[str, Any]:
        """The settings and data that all hosts of a lighthouse run must share."""
        flags = {f"--{name}": getattr(self.settings, name) for name in SAME}
        return flags | {f"the {name}": self.identity[name] for name in ("tokenizer", "data")}

    def state_dict(self) -> dict[str, Any]:
        """Return the step, data position and timings, which each worker saves in a checkpoint."""
        steps = {"step": self.step, "other_steps": self.other_steps, "length": self.length.state_dict()}
        return {**steps, "batches": self.batches.state_dict(), **self.meter.get_time_and_byte_totals()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.step = state["step"]
        self.other_steps = state.get("other_steps", 0)
        self.length.load_state_dict(state.get("length", {}), self.step)
        self.meter.restore_totals(state)
        self.meter.start(self.step)
        self.batches.load_state_dict(state["batches"])


def create_plugin(s: Settings) -> DecentralizedPlugin:
    """Join the other processes; return the plugin, attached to its Accelerator."""
    plugin = DecentralizedPlugin(**get_settings_from_flags(s))
    if plugin.settings.lighthouse:  # each host keeps its own log and checkpoints, and may be restarted
        if s.max_seconds:
            raise out_of_range_error(
                "--max_seconds", s.max_seconds, "no time limit with a lighthouse", "leave it out"
            )
        s.output_dir = get_host_output_folder(s.output_dir, plugin.settings.slot)
        s.resume = False
        s.auto_resume = True
    trackers = [] if s.report_to == "none" else s.report_to.split(",")
    accelerator = Accelerator(
        cpu=should_use_cpu(),  # must be told, or N processes without GPU train alone
        mixed_precision=s.mixed_precision,
        dynamo_backend="inductor" if s.compile else None,
        step_scheduler_with_optimizer=False,  # else a prepared scheduler steps num_processes times a step
        log_with=trackers or None,
        project_config=ProjectConfiguration(project_dir=s.output_dir),
        kwargs_handlers=[InitProcessGroupKwargs(timeout=timedelta(seconds=plugin.settings.comm_timeout))],
    )
    if not accelerator.is_main_process:  # all read the same text
        logging.getLogger("hf_decentral.tools.text").setLevel(logging.ERROR)
    record = Path(s.output_dir, "settings.json") if s.resume or s.auto_resume else None
    kept_flags.choose_bucket_size(s, plugin.settings, record)
    return DecentralizedPlugin(**get_settings_from_flags(s)).attach(accelerator)  # with that size


def build_run(s: Settings) -> Run:
    """Create the data, model, optimizer and scheduler, in the order that Accelerate needs."""
    length = TrainingDuration(s.max_steps, s.eval_every, s.max_seconds, s.assumed_link)
    plugin = create_plugin(s)
    accelerator = plugin.accelerator
    readers = plugin.processes * (plugin.settings.slots or 1)
    reader = plugin.processes * (plugin.settings.slot or 0) + accelerator.process_index
    mean_batch, s.gradient_accumulation_steps = split_batch(s, readers)
    s.batch_size = math.ceil(mean_batch)
    accelerator.gradient_accumulation_steps = s.gradient_accumulation_steps
    s.optim = s.optim or (plugin.default_optimizer if plugin.gossips else "adamw")
    s.resume = s.resume or (s.auto_resume and can_resume(plugin, s.output_dir))
    record = Path(s.output_dir, "settings.json") if s.resume else None
    kept_flags.restore_kept_flags(s, record)
    kept_flags.pin_dataset_revision(s, "dataset", record)
    folder = RunFolder(plugin, s.output_dir, asdict(s), resume=s.resume, fixed=FIXED)
    set_seed(s.seed)
    part = {"worker": accelerator.process_index, "workers": accelerator.num_processes}
    with wait_for_data_preparation(plugin.settings.comm_timeout):  # hosts may finish hours apart
        data = load_data(s)
        batches = data.make_train_batches(
            s.block_size, mean_batch, worker=reader, workers=readers, seed=s.seed
        )
        held_out = data.make_validation_batches(s.block_size, s.batch_size, **part, limit=s.eval_contexts)
        model = build_model(s, data.tokenizer)
        about = {
            "model": f"{identity.describe_model(model)}, {s.n_layer} layers, {s.n_head} heads",
            "tokenizer": identity.describe_tokenizer(data.tokenizer),
            "data": identity.describe_pretraining_data(data),
        }
    rates = {"lr": s.lr, "weight_decay": s.weight_decay, "embedding_scale": s.embedding_scale}
    is_ddp = not plugin.gossips and not plugin.settings.lighthouse
    if is_ddp:
        tune_ddp(accelerator)
    if s.fused and not plugin.gossips and s.optim in ("adam", "adamw"):
        rates["fused"] = True
    betas = (s.beta1, s.beta2) if "ada" in s.optim else None  # of the Adam family only
    optimizer = plugin.optimizer(model, s.optim, **rates, betas=betas, step_scale=s.step_scale)
    length.declare_steps(optimizer)
    warmup = min(s.warmup_steps, s.max_steps // 2)
    min_lr = s.lr / 10 if s.min_lr is None else s.min_lr
    scheduler = get_cosine_with_min_lr_schedule_with_warmup(optimizer, warmup, s.max_steps, min_lr=min_lr)
    length.fit_lr_schedule_to_duration(scheduler, warmup)
    # The batches are not prepared: each worker reads its own part already.
    model, optimizer, scheduler = accelerator.prepare(model, optimizer, scheduler)
    if is_ddp and not is_quantized(plugin.averaging):
        restore_torch_reducer(model)  # the baselines are torch's own DDP
    accelerator.init_trackers("logs", config={k: v for k, v in asdict(s).items() if v is not None})
    return Run(
        s,
        accelerator,
        plugin,
        folder,
        model,
        optimizer,
        scheduler,
        batches,
        mean_batch,
        held_out,
        data.tokenizer,
        ThroughputMeter(plugin),
        length,
        about,
    )


def train_step(run: Run) -> torch.Tensor:
    """Take one optimizer step; return the mean loss of its micro-batches."""
    accelerator = run.accelerator
    s = run.settings
    loss_sum = torch.zeros((), device=accelerator.device)
    for _ in range(s.gradient_accumulation_steps):
        with accelerator.accumulate(run.model):
            tokens = copy_to_device(next(run.batches), accelerator.device)
            loss = run.model(input_ids=tokens)
            accelerator.backward(loss * float(len(tokens) / run.mean_batch))  # all contexts count equally
            if accelerator.sync_gradients and s.clip > 0:
                accelerator.clip_grad_norm_(run.model.parameters(), s.clip)
            run.optimizer.step()
            if accelerator.sync_gradients:
                run.scheduler.step()
            run.optimizer.zero_grad()
        loss_sum += loss.detach()
    return loss_sum / s.gradient_accumulation_steps


def train(run: Run) -> dict[str, Any]:
    """Train to the end of the run; return the last line of metrics.jsonl."""
    s = run.settings
    accelerator = run.accelerator
    length = run.length
    line = run.folder.start_metrics_log(run.step)
    if accelerator.is_main_process and run.step < length.total:
        mark_unfinished(run.folder.output)
    bar = create_progress_bar(length.total, run.step, visible=accelerator.is_main_process)
    losses: list[torch.Tensor] = []
    run.meter.start(run.step)
    for done in length.iterate_steps(run.plugin, run.step, run.same):
        step = done + 1
        with ExitStack() as postponed:
            for gossip in run.plugin.handles:  # send after logging, so that the next step hides the exchange
                postponed.enter_context(gossip.postpone_exchange())
            losses.append(train_step(run))
            if s.average_every and step % s.average_every == 0 and run.plugin.gossips:
                run.plugin.average_parameters()
                run.meter.count_averaging_bytes(run.model)
            run.step = step
            run.other_steps += count_live_hosts(run) - 1
            length.update_total_steps(step, run.meter, run.plugin.handler.gather)
            bar.total = length.total
            bar.update(step - bar.n)
            saves = s.save_every > 0 and step % s.save_every == 0
            if saves or step >= length.total:
                postponed.close()  # a checkpoint and the final model wait for the exchange, on the clock
            line = log_and_save(run, bar, losses, saves) or line
        if step < length.total:
            run.plugin.exit_if_preempted(partial(save_before_exit, run, bar, [], saves))
    bar.close()
    accelerator.wait_for_everyone()
    return line


def log_and_save(run: Run, bar: tqdm[Any], losses: list[torch.Tensor], saves: bool) -> dict[str, Any] | None:
    """Log, validate and save if this step is due; return the logged line, which empties ``losses``."""
    evaluates = run.length.should_validate(run.step)
    logs = evaluates or run.step % run.settings.log_every == 0
    pauses = evaluates or saves
    if pauses and run.step < run.length.total and run.plugin.gossips:  # the mean may take too long
        run.plugin.exit_if_preempted(partial(save_before_exit, run, bar, losses if logs else []))
    if pauses:
        run.meter.stop(run.step)
    elif logs:
        run.meter.update_totals(run.step)
    line = None
    if logs:
        line = collect_metrics(run, torch.stack(losses).mean(), evaluates)
        run.folder.log_metrics(line)
        bar.set_postfix({name: line[name] for name in line if name.endswith("loss")}, refresh=False)
        losses.clear()
    if saves:
        save_checkpoint(run)
    if pauses:
        run.meter.start(run.step)
    return line


def save_checkpoint(run: Run) -> Path:
    """Save a checkpoint whose totals count the bytes of all workers; return its path."""
    run.meter.gather()
    return run.folder.save_checkpoint(run.step)


def count_live_hosts(run: Run) -> int:
    """Return the number of separately launched hosts that are training: 1 without a lighthouse."""
    return len(run.plugin.elastic.slots) if run.plugin.elastic else 1


def save_before_exit(run: Run, bar: tqdm[Any], losses: list[torch.Tensor], saved: bool = False) -> Path:
    """Log ``losses`` and save a checkpoint after a signal, unless this step has one; return its path."""
    bar.close()
    if saved:
        return run.folder.list_checkpoints()[-1]
    run.meter.stop(run.step)
    if losses:
        run.folder.log_metrics(collect_metrics(run, torch.stack(losses).mean(), evaluated=False))
    return save_checkpoint(run)


def collect_metrics(run: Run, loss: torch.Tensor, evaluated: bool) -> dict[str, Any]:
    """Return a line of metrics.jsonl. Every worker must call it, since it averages over workers."""
    s = run.settings
    plugin = run.plugin
    step_tokens = run.mean_batch * s.gradient_accumulation_steps * plugin.processes * s.block_size
    losses = run.meter.gather(loss.item())  # also adds up the bytes between machines
    line = {
        "step": run.step,
        "tokens": int((run.step + run.other_steps) * step_tokens),
        **run.meter.get_time_and_byte_totals(),
        "train_loss_worker": loss.item(),
        "train_loss": statistics.fmean(losses),
        "learning_rate": run.scheduler.get_last_lr()[0],
        "tokens_per_second": float(step_tokens * count_live_hosts(run)) * run.meter.steps_per_second,
        "consensus_distance": estimate_consensus_distance(plugin),
    }
    if s.max_seconds:
        line["planned_steps"] = run.length.total
    if evaluated:
        with plugin.averaged(run.model):
            line["val_loss"] = evaluate(run)
    return line


def evaluate(run: Run) -> float:
    """Return the mean loss over the validation contexts of all workers."""
    accelerator = run.accelerator
    # By default Accelerate would take DDP out of the compiled model in place, and no_sync() with it.
    model = accelerator.unwrap_model(run.model, keep_torch_compile=False)
    model.eval()
    total = torch.zeros(2, dtype=torch.float32, device=accelerator.device)  # sum of losses, contexts
    # Devices that share a model compute every batch together, so those with fewer add some that do not count.
    missing = max(run.plugin.handler.gather(len(run.held_out))) - len(run.held_out)
    blanks = [torch.zeros(1, run.settings.block_size, dtype=torch.long)] * missing
    with torch.no_grad(), accelerator.autocast():
        for number, batch in enumerate(run.held_out + blanks):
            tokens = copy_to_device(batch, accelerator.device)
            loss = model(input_ids=tokens).float()
            contexts = len(tokens) if number < len(run.held_out) else 0
            total += torch.stack([loss * contexts, torch.full_like(loss, contexts)])
    model.train()
    sums, counts = zip(*run.plugin.handler.gather(total.tolist()), strict=True)
    return float(sum(sums) / sum(counts))


def save_results(run: Run, line: dict[str, Any]) -> None:
    """Save the consensus in transformers' format, and write summary.json."""
    accelerator = run.accelerator
    folder = run.folder.output / "model"
    weights = accelerator.get_state_dict(run.model)  # the consensus; every worker takes part
    run.plugin.report.finish()  # so that the result is printed last
    if accelerator.is_main_process:
        model = accelerator.unwrap_model(run.model, keep_torch_compile=False)
        model.save_pretrained(folder, state_dict=weights)
        run.tokenizer.save_pretrained(folder)
        if not run.plugin.gossips and line and not line.get("waited_seconds"):
            line["waited_seconds"] = None  # torch's own All-Reduce does not measure it
        about = line | {
            "task": "gpt2",
            "identity": run.identity,
            "topology": run.plugin.topology,
            "averaging": run.plugin.averaging,
            "optim": run.settings.optim,
            "workers": run.plugin.workers * count_live_hosts(run),
            "steps": run.step,
            "step_seconds": run.meter.step_seconds or line.get("seconds", 0) / run.step,
            "parameters": sum(parameter.numel() for parameter in run.model.parameters()),
            "settings": asdict(run.settings),
            "hyperparameters": get_hyperparameters(run.optimizer),
        }
        if "val_loss" in line:  # else it was resumed beyond --max_steps
            run.folder.write_json("summary.json", about)
            print(complete_summary(run.folder, run.settings.baseline))  # noqa: T201
    if run.plugin.elastic and run.plugin.publishes:
        shutil.copytree(
            run.folder.output,
            run.folder.output.parent,
            ignore=shutil.ignore_patterns("checkpoints"),
            dirs_exist_ok=True,
        )
    accelerator.end_training()
