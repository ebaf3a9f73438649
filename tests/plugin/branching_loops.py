"""Loops that step only if the gradient's norm is small, on two machines. One worker's loss has spikes."""

import os
import time
from contextlib import nullcontext
from itertools import count

import torch
import torch.distributed as dist
from accelerate import Accelerator, DeepSpeedPlugin, PartialState
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader

from hf_decentral import DecentralizedPlugin
from hf_decentral.script_patches.loop import UnmodifiedScriptPlugin
from hf_decentral.sync.handlers.skipped_steps import skipped_steps
from tests.features.sharded.backends.jobs import read_weights
from tests.features.sharded.deepspeed import runs
from tests.features.sharded.fsdp.jobs import launch
from tests.streamed import launched, record_warnings

STEPS, SAVED = 14, 7
SKIPS = (0, 4, 5, 6, 10, 13)  # the first, several before a save, the one that ends auto's trial, the last
STREAM = {"topology": "complete", "averaging": "stream(4, 2)"}
_FSDP = {"FSDP1": 1, "FSDP2": 2}


def run_case(rank, folder, function, options):
    """Return what a loop returns, with its warnings and this process's empty turns."""
    library, size = options.get("library", "DDP"), dist.get_world_size() // 2
    os.environ["DS_ACCELERATOR"] = "cpu"
    before = skipped_steps.empty_turns
    with (
        launch(_FSDP.get(library, 0), FSDP_AUTO_WRAP_POLICY="NO_WRAP"),
        launched(1e4, (size, size)) if options.get("topology") == "auto" else nullcontext(),
        record_warnings() as warnings,
    ):
        result = function(folder, **options)
    return result | {"warnings": warnings, "empty turns": skipped_steps.empty_turns - before}


class Script:
    """A regression whose loss is far too large in some steps of the first or last worker, or of all."""

    def __init__(self, skips=SKIPS, who=-1, library="DDP", accumulation=1, is_unmodified=False, **settings):
        runs.start_again(stage := 2 * (library == "ZeRO"))
        PartialState(cpu=True)
        sizes = {
            "train_micro_batch_size_per_gpu": 4,
            "gradient_accumulation_steps": 1,
            "gradient_clipping": 1,
        }
        zero = DeepSpeedPlugin(runs.make_config(stage, config=sizes)) if stage else None
        self.accelerator = Accelerator(gradient_accumulation_steps=accumulation, deepspeed_plugin=zero)
        if settings.pop("has_scaler", False):  # Accelerate makes none on CPUs
            self.accelerator.scaler = torch.amp.GradScaler("cpu", init_scale=16.0)
        if library == "GPUs":
            settings["gossip_between"] = "gpus"
        elif library == "DDP" and dist.get_world_size() > 2 and settings.get("topology") != "allreduce":
            settings["gossip_between"] = "nodes"
        kind = UnmodifiedScriptPlugin if is_unmodified else DecentralizedPlugin
        self.plugin = kind(**{"topology": "complete", "comm_timeout": 20} | settings).attach(self.accelerator)
        size = 1 if library == "GPUs" else dist.get_world_size() // 2
        is_chosen = who is None or dist.get_rank() // size == who % (dist.get_world_size() // size)
        self.skips = skips if is_chosen else ()
        torch.manual_seed(0)
        self.model, self.optimizer = self.prepare()

    def prepare(self):
        model = nn.Sequential(nn.Linear(64, 64))
        return self.accelerator.prepare(model, self.plugin.optimizer(model, lr=1e-2))

    def draw(self, step):
        return torch.randn(4, 64, generator=torch.Generator().manual_seed(100 * step + dist.get_rank()))

    def backward(self, step, model=None, spike=1e6):
        model, x = model or self.model, self.draw(step)
        loss = (model(x) - x).square().mean()
        self.accelerator.backward(loss * (spike if step in self.skips else 1.0))
        return loss.detach()

    def is_small(self, model=None):
        norm = self.accelerator.clip_grad_norm_((model or self.model).parameters(), 1.0)
        return float(norm or 0) < 100

    def step(self, step):
        for _ in range(self.accelerator.gradient_accumulation_steps):
            with self.accelerator.accumulate(self.model):
                loss = self.backward(step)
                if not self.accelerator.sync_gradients or self.is_small():
                    self.optimizer.step()
                self.optimizer.zero_grad()
        return loss

    def read_weights(self):
        return read_weights(self.accelerator.unwrap_model(self.model))

    def finish(self, folder=None):
        """Save the model, and return it with this process's final weights and turns."""
        if folder:
            self.accelerator.save_model(self.model, folder / "early")
        self.accelerator.wait_for_everyone()
        if folder:
            self.accelerator.save_model(self.model, folder)
            dist.barrier()
        result = {"weights": self.read_weights(), "turns": [handle.step for handle in self.plugin.handles]}
        result["averaging"] = self.plugin.averaging
        if folder:
            result["saved"] = load_file(folder / "model.safetensors")
            result["saved early"] = load_file(folder / "early" / "model.safetensors")
        self.accelerator.free_memory()
        return result


def train_and_resume(folder, logs=False, **options):
    """Evaluate and save right after skipped steps, and then repeat the rest of the run from there."""
    results = []
    for first in (0, SAVED):
        script = Script(**options)
        if first:
            script.accelerator.load_state(folder / "state")
        for step in range(first, STEPS):
            loss = script.step(step)
            if logs:
                script.accelerator.gather(loss[None])
            if step + 1 == SAVED:
                with script.plugin.averaged(script.model):
                    evaluated = script.read_weights()
                script.accelerator.save_state(folder / "state")
        results.append(script.finish(folder / f"model {first}"))
        if options.get("topology") == "auto":  # a resumed trial is timed again, and may choose otherwise
            return results[0] | {"evaluated": evaluated}
    return results[0] | {"evaluated": evaluated, "resumed": results[-1]["weights"]}


def train(folder, body=Script.step, steps=range(STEPS), **options):
    script = Script(**options)
    for step in steps:
        body(script, step)
    return script.finish(folder)


def read_behind_the_others(folder, **options):
    """The last worker has skipped two steps, and reads only after the one that needs none of its turns."""
    script = Script(skips=(2, 3), **options)
    for step in range(4):
        script.step(step)
    time.sleep(1 if script.skips else 0)
    script.model.state_dict()
    return script.finish()


def step_and_log(script, step):
    script.accelerator.gather(script.step(step)[None])


def step_without_gradients(script, step):
    """Take the turn of a skipped step explicitly."""
    script.backward(step)
    if not script.is_small():
        script.optimizer.zero_grad()
    script.optimizer.step()
    script.optimizer.zero_grad()


def gather_before_step(script, step):
    """Communicate between the forward and the backward pass, and between that and the step."""
    script.optimizer.zero_grad()
    x = script.draw(step).requires_grad_()
    loss = (script.model(x) - x).square().mean()
    dist.all_reduce(torch.ones(1))
    script.accelerator.backward(loss * (1e6 if step in script.skips else 1.0))
    script.accelerator.gather(loss.detach()[None])
    if script.is_small():
        script.optimizer.step()


def overflow(script, step):
    script.backward(step, spike=float("inf"))
    script.optimizer.step()
    script.optimizer.zero_grad()


def accumulate_unequally(script, step):
    """Run more passes on the first worker, of which one is not for training, and log after each step."""
    for _ in range(1 + script.accelerator.is_main_process):
        loss = script.backward(step)
    script.optimizer.step()
    script.optimizer.zero_grad()
    if script.accelerator.is_main_process:
        script.model(script.draw(step)).sum().backward()
        script.optimizer.zero_grad()
    script.accelerator.gather(loss[None])


def step_engine(script, step):
    """Drive DeepSpeed's engine directly, since Accelerate would step it inside backward()."""
    x = script.draw(step)
    script.model.backward((script.model(x) - x).square().mean())
    if step not in script.skips:
        script.model.step()


def train_gan(folder, shares_pass=False, period=3, **options):
    """Step a critic unless its gradient is large, and a generator once a period."""
    script = Script(**options)
    critic, of_critic = script.prepare()
    for step in range(STEPS):
        x = script.draw(step)
        loss = critic(script.model(x) if shares_pass else script.model(x).detach()).square().mean()
        script.accelerator.backward(loss * (1e6 if step in script.skips else 1.0))
        if script.is_small(critic):
            of_critic.step()
        if step % period == 0:
            if not shares_pass:
                script.accelerator.backward((critic(script.model(x)) - 1).square().mean())
            script.is_small()
            script.optimizer.step()
        script.optimizer.zero_grad()
        of_critic.zero_grad()
    return script.finish(folder)


def evaluate(script):
    """Return the weights that an evaluation gets."""
    script.model.eval()
    with torch.no_grad():
        script.model(script.draw(0))
    script.model.train()
    return script.read_weights()


def train_unmodified(folder, clears_first=False, is_main_late=False, **options):
    """Run two epochs of a script for DDP, which evaluates and saves right after skipped steps."""
    script = Script(is_unmodified=True, **options)
    loader = script.accelerator.prepare(DataLoader(range(STEPS // 2 * dist.get_world_size())))
    steps = iter(range(STEPS))
    for _ in range(2):
        for _, step in zip(loader, steps, strict=False):
            if clears_first:
                script.optimizer.zero_grad()
            script.backward(step)
            if script.is_small():
                script.optimizer.step()
            if not clears_first:
                script.optimizer.zero_grad()
            if step == 5:
                evaluated = evaluate(script)
            if step == 10:
                script.accelerator.save_state(folder / "state")
    if is_main_late and script.accelerator.is_main_process:
        time.sleep(1)  # its node's other process then reads before the last skipped step has had its turn
    return script.finish(folder / "model") | {"evaluated": evaluated}


def save_alone(folder, **options):
    """Let the main process alone run a pass that is not for training, and save before and after its steps."""
    script = Script(is_unmodified=True, **options)
    for step in range(4):
        script.backward(step)
        if script.accelerator.is_main_process:
            script.accelerator.get_state_dict(script.model)
        script.optimizer.step()
        script.optimizer.zero_grad()
        if script.accelerator.is_main_process:
            with script.accelerator.no_sync(script.model):
                script.backward(step)
            script.optimizer.zero_grad()
            script.accelerator.get_state_dict(script.model)
    return script.finish()


def use_weights(script, folder, use):
    """Evaluate or save on all workers, or save on the main process while the others train on."""
    if use == "evaluate":
        evaluate(script)
    elif use == "save":
        script.accelerator.save_state(folder / "state")
    elif script.accelerator.is_main_process:
        script.accelerator.get_state_dict(script.model)


def probe_gradient(folder, use, **options):
    """Let the main process alone compute the training loss's gradient once more, and discard it."""
    script = Script(is_unmodified=True, skips=(), **options)
    for step in range(STEPS):
        script.step(step)
        if step % 4 == 1:
            if script.accelerator.is_main_process:
                script.backward(step, script.accelerator.unwrap_model(script.model))
                script.optimizer.zero_grad()
            use_weights(script, folder, use)
    return script.finish()


def skip_with_continue(logs, pause=0.0, **options):
    """Stop after a number of steps that leaves out the skipped ones, unless there is a ``pause``.

    With one, the loop counts batches, and each worker in turn keeps the other waiting for that long.
    """
    script = Script(skips=(2,), **options)
    taken = 0
    for batch in count():
        loss = script.backward(batch)
        if logs:
            script.accelerator.gather(loss[None])
        is_small = script.is_small()
        if is_small:
            script.optimizer.step()
            taken += 1
        script.optimizer.zero_grad()
        if batch == 4:
            script.accelerator.wait_for_everyone()
        if batch == 5 + dist.get_rank():
            time.sleep(pause)
        if (batch if pause else taken) == 8:
            break
    script.plugin.average_parameters()
    return script.finish()


def count_taken_steps(folder, use, **options):
    """Replace each batch whose gradient is large by the next, so that all workers take equally many steps."""
    script, batches = Script(is_unmodified=True, who=0, **options), count()
    for step in range(STEPS):
        for batch in batches:
            script.optimizer.zero_grad()
            script.backward(batch)
            if script.is_small():
                break
        script.optimizer.step()
        script.optimizer.zero_grad()
        if step % 4 == 1:
            use_weights(script, folder, use)
    return script.finish()
