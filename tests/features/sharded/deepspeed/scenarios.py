"""What the nodes do in the tests beyond training and resuming. Each function runs on every process."""

import os
import signal
from contextlib import ExitStack, nullcontext, suppress
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from accelerate import Accelerator
from safetensors.torch import load_file
from transformers import TrainerCallback

from hf_decentral import DecentralizedTrainer
from hf_decentral.errors import CheckpointError, LaunchError
from hf_decentral.features.export.export import export_checkpoint
from hf_decentral.utils.patching import DECLARATIONS, TrainerLayer
from tests.features.sharded.deepspeed import runs
from tests.features.sharded.deepspeed.runs import SAVES, assert_close, make_trainer, read_weights, train
from tests.streamed import skip_warm_up


class SavedWeights(TrainerCallback):
    def __init__(self):
        self.by_step = {}

    def on_save(self, args, state, control, model, **_):
        self.by_step[state.global_step] = read_weights(model)


def load_best_model(folder, **options):
    """Make the first checkpoint the best, on separate disks; return the wrapped methods that never ran."""
    best = {"load_best_model_at_end": True, "metric_for_best_model": "loss", "greater_is_better": True}
    folder, saved = runs.enter_own_disk(folder), SavedWeights()
    trainer = make_trainer(folder, eval_strategy="steps", callbacks=[saved], **SAVES, **best, **options)
    trainer.eval_dataset = trainer.train_dataset[72:]  # the last step's samples
    with ExitStack() as stack:
        spies = {}
        for layer, (name, *_), _ in DECLARATIONS.values():
            if layer.name == "DEEPSPEED":
                kind = DecentralizedTrainer if isinstance(layer, TrainerLayer) else Accelerator
                spy = patch.object(kind, name, autospec=True, side_effect=getattr(kind, name))
                spies[name] = stack.enter_context(spy)
        trainer.train()
        trainer._load_optimizer_and_scheduler(None)
    assert trainer.state.best_global_step == 2
    assert_close(read_weights(trainer.model), saved.by_step[2])
    return [name for name, spy in spies.items() if not spy.called]


def stop_by_signal(folder, **options):
    """Leave checkpoint-2. All get the signal, or the step would depend on when they learn of it."""

    class SignalAll(TrainerCallback):
        decides_alike = True

        def on_pre_optimizer_step(self, args, state, control, **_):
            if state.global_step == 1:
                signal.raise_signal(signal.SIGTERM)

    with pytest.raises(SystemExit, match="143"):
        train(folder, callbacks=[SignalAll()], **options)


def resume_from_export(folder, checkpoint, **options):
    if dist.get_rank() == 0:
        export_checkpoint(folder.parent / checkpoint, folder / "exported", max_grad_norm=0.3)
    dist.barrier()
    return train(folder, folder / "exported", **options)


@skip_warm_up
def train_and_resume_with_outer_lr(folder, **options):
    return runs.train_and_resume(folder, **options)


def resume_and_list_warnings(folder, checkpoint, **options):
    with runs.record_warnings() as read_warnings:
        train(folder, checkpoint, **options)
    return read_warnings()


def overflow_on_one_node(folder, **options):
    """Return the skipped steps, the schedule's steps, the loss scale and the weights, which resume too."""
    import deepspeed

    class Overflow(TrainerCallback):
        def on_train_begin(self, args, state, control, model, **_):
            def enlarge(module, inputs, output):
                if state.global_step == 1 and runs.get_node() == 1:
                    output.register_hook(lambda gradient: gradient * torch.inf)

            model.lm_head.register_forward_hook(enlarge)

    fp16 = {"enabled": True, "initial_scale_power": 4, "hysteresis": 1}
    options |= {"config": {"fp16": fp16, "zero_force_ds_cpu_optimizer": False}, "fp16": True}
    results = []
    # DeepSpeed offers fp16 only on CPUs that compute it natively, though torch does on all.
    with patch.object(deepspeed.get_accelerator(), "is_fp16_supported", lambda: True):
        for checkpoint in (None, str(folder / "checkpoint-2")):
            trainer = make_trainer(folder, callbacks=[Overflow()], **SAVES, **options)
            trainer.train(checkpoint)
            engine = trainer.deepspeed
            counts = engine.skipped_steps, trainer.lr_scheduler.last_epoch, engine.optimizer.loss_scale
            results.append((counts, read_weights(trainer.model)))
    assert_close(*results)
    return results[0]


def save_by_hand(folder, stage):
    """Save between two steps in the ways that scripts do; return this node's weights and the saved ones."""
    import deepspeed
    from deepspeed.utils.zero_to_fp32 import get_fp32_state_dict_from_zero_checkpoint

    plugin, engine, optimizer, loader = runs.prepare_loop(stage)
    accelerator, batch = plugin.accelerator, next(iter(loader))
    runs.take_step(accelerator, engine, optimizer, batch)
    own = runs.read_own_weights(engine.module)
    if stage == 3:  # as TRL updates a reference model: the other gathered weights must stay each node's
        with deepspeed.zero.GatheredParameters(engine.parameters(), modifier_rank=0):
            if dist.get_rank() == 0:
                engine.module.model.norm.weight.data.fill_(2.0)
        own["model.norm.weight"].fill_(2.0)
    engine.save_16bit_model(folder / "16 bits")
    gathered = accelerator.get_state_dict(engine)
    engine.save_checkpoint(folder, client_state={"epoch": 7})
    assert_close(runs.read_own_weights(engine.module), own)
    runs.take_step(accelerator, engine, optimizer, batch)
    assert engine.load_checkpoint(folder)[1]["epoch"] == 7
    saved = [read_weights(engine.module), gathered, get_fp32_state_dict_from_zero_checkpoint(folder)]
    saved.append(torch.load(folder / "16 bits" / "pytorch_model.bin"))
    runs.take_step(accelerator, engine, optimizer, batch)
    return own, saved


def gather_during_training(folder):
    """Return a node's weights, what it gathers between and inside steps, and its weights two steps later."""
    results = []
    for gathers in (True, False):
        plugin, engine, optimizer, loader = runs.prepare_loop(3)
        batch = next(iter(loader))
        runs.take_step(plugin.accelerator, engine, optimizer, batch)
        seen = {"own": runs.read_own_weights(engine.module)}
        if gathers:
            seen["between"] = read_weights(engine.module)
        loss = engine(**batch).loss
        if gathers:
            seen["inside"] = read_weights(engine.module.model.norm)["weight"]
        plugin.accelerator.backward(loss)
        results.append(seen | {"later": runs.read_own_weights(engine.module)})
    return results


def raise_inside_the_mean(folder, stage, **settings):
    """Return the weights and losses of a loop that catches errors in ``averaged()``, and of a plain one."""
    results = []
    for failures in ((range(4), [1]), ((), ())):
        plugin, engine, optimizer, loader = runs.prepare_loop(stage, **settings)
        results.append(seen := [])
        for failing, batch in zip(failures, loader, strict=False):
            runs.take_step(plugin.accelerator, engine, optimizer, batch)
            with torch.no_grad():
                with suppress(OSError), plugin.averaged(engine) if failing else nullcontext():
                    engine(**batch)
                    if dist.get_rank() in failing:
                        raise OSError
                small = engine.module.model.norm.weight.clone()  # stage 3 keeps it gathered
                seen.append((small, engine(**batch).loss, read_weights(engine.module)))
    return results


def average_partitioned_teacher(folder):
    """Return a teacher's logits and weights before, in and after ``averaged()``, and after the last mean."""
    plugin, engine, optimizer, loader = runs.prepare_loop(3)
    teacher = plugin.accelerator.prepare(runs.load_model().requires_grad_(False))
    teacher.eval()
    runs.take_step(plugin.accelerator, engine, optimizer, next(iter(loader)))
    assert not plugin.find_diverged(teacher)
    for average, weight in zip(teacher.parameters(), engine.parameters(), strict=True):
        average.ds_tensor.data.lerp_(weight.ds_tensor.data, 0.5)

    @torch.no_grad()
    def read():
        weights = read_weights(teacher.module)
        return teacher(torch.arange(8)[None]).logits, weights  # the pass leaves small parameters gathered

    before = read()
    with plugin.averaged(teacher):
        inside = read()
    after = read()
    plugin.average_parameters()
    return before, inside, after, read()


def edit_after_training(folder, stage):
    """Return the saved values of a weight that the script has set to 3 after training."""
    import deepspeed

    trainer = make_trainer(folder, stage, max_steps=1)
    trainer.train()
    if stage == 3 or dist.get_rank() == 0:  # the other stages let one process save alone
        trainer.save_model(str(folder / "trained"))
    weight = trainer.model.model.norm.weight
    with deepspeed.zero.GatheredParameters([weight], modifier_rank=0):
        if dist.get_rank() == 0 or stage < 3:
            weight.data.fill_(3.0)
    trainer.accelerator.get_state_dict(trainer.deepspeed)
    trainer.save_model()
    dist.barrier()
    return load_file(folder / "model.safetensors")["model.norm.weight"]


class EditMasterWeights(TrainerCallback):
    """Sets the last norm's weight to 0.5 after step 2, by DeepSpeed's function for that."""

    def on_step_end(self, args, state, control, model, **kwargs):
        from deepspeed.utils import safe_set_full_fp32_param

        if state.global_step == 2:
            weight = model.model.norm.weight
            safe_set_full_fp32_param(weight, torch.full(getattr(weight, "ds_shape", weight.shape), 0.5))


class EditModel(TrainerCallback):
    """Sets another norm's weight to 2 after step 2, in the model alone."""

    def on_step_end(self, args, state, control, model, **kwargs):
        if state.global_step == 2:
            weight = model.model.layers[0].input_layernorm.weight
            getattr(weight, "ds_tensor", weight).data.fill_(2.0)


def edit_master_weights_and_save(folder, **options):
    """Return the weights at the end of a run with both edits, and of one that resumed from them."""
    options |= {"bf16": True, "learning_rate": 1e-3}
    whole = train(folder, callbacks=[EditMasterWeights, EditModel], **SAVES, **options)
    trainer = make_trainer(folder, **options)
    trainer.train(str(folder / "checkpoint-2"))
    return whole, read_weights(trainer.model)


def train_with_foreign_config(folder):
    """Return the weights and warnings of a run whose config would replace the optimizer and the groups."""
    config = {"optimizer": {"type": "AdamW", "params": {"lr": "auto"}}}
    zero = {**runs.OFFLOAD, "offload_param": {"device": "cpu"}, "zero_hpz_partition_size": 2}
    with runs.record_warnings() as read_warnings:
        return train(folder, stage=3, zero=zero, config=config), read_warnings()


def use_stock_deepspeed(folder):
    """Return a stock run's weights, after checking that the nodes take its checkpoint and its model."""
    trainer = make_trainer(folder, 3, topology="allreduce", optim="adamw_torch", **SAVES)
    trainer.train()
    assert trainer.deepspeed.dp_world_size == dist.get_world_size()
    weights, spread = read_weights(trainer.model), runs.load_model()
    for loads_optimizer in (True, False):
        plugin, engine, *_ = runs.prepare_loop(3)
        engine.load_checkpoint(folder / "checkpoint-4", load_optimizer_states=loads_optimizer)
        assert_close(read_weights(engine.module), weights)
        assert engine.global_steps == 4
        assert bool(plugin.handler.optimizers[0].state_dict()["state"]) == loads_optimizer
    DecentralizedTrainer(spread, runs.make_arguments(folder, 3), train_dataset=runs.make_samples()).train()
    assert_close(read_weights(spread), runs.train(folder, stage=3))
    return weights


def resume_stock_deepspeed(folder, checkpoint, **options):
    """Check that one engine over all processes starts from the export of step 2, and trains on."""
    exported = load_file(checkpoint / "model.safetensors")

    class CheckStart(TrainerCallback):
        def on_train_begin(self, args, state, control, model, **_):
            weights = read_weights(model)
            assert_close(weights, {name: exported[name] for name in weights})
            assert state.global_step == 2

    trainer = make_trainer(folder, topology="allreduce", callbacks=[CheckStart()], **options)
    trainer.train(str(checkpoint))
    assert trainer.deepspeed.dp_world_size == dist.get_world_size()
    assert trainer.deepspeed.global_steps == runs.STEPS
    moved = max((weight - exported[name]).abs().max() for name, weight in read_weights(trainer.model).items())
    assert 0 < moved < 2 * trainer.args.learning_rate


def refuse_before_loading(folder):
    for options, text in (
        ({"hosts": "3,1"}, "3, 1 processes"),
        ({"hosts": "1"}, "of a single node"),
        ({"zero": {"offload_param": {"device": "nvme"}}}, "offload_param_device: cpu"),
    ):
        with pytest.raises(LaunchError, match=text):
            runs.make_arguments(folder, 3, **options)
    trainer = make_trainer(folder, 2)
    with pytest.raises(LaunchError, match="a config file"):
        runs.import_deepspeed().initialize(model=trainer.model, config="zero.json")
    trainer.model.lm_head.weight.allreduce = False  # as DeepSpeed marks an expert's weights
    with pytest.raises(LaunchError, match="MoE layer"):
        trainer.train()
    trainer = make_trainer(folder, 2)
    trainer.model.requires_grad_(False).scale = torch.nn.Parameter(torch.ones(1))
    with pytest.raises(LaunchError, match="none of the 1 trained"):
        trainer.train()


def refuse_other_stage(folder, checkpoint, stage=2, **options):
    with pytest.raises(CheckpointError, match="other slices"):
        train(folder, checkpoint, stage=stage, **options)


def count_sent_bytes(folder, **options):
    """Return this process's bytes for each parameter of the model and step."""
    trainer = make_trainer(folder, suffix=" wide", gradient_accumulation_steps=1, **options)
    trainer.train()
    count = sum(weight.numel() for weight in read_weights(trainer.model).values())
    return sum(line.get("sent_bytes", 0) for line in trainer.state.log_history) / count / runs.STEPS


def choose_automatically(folder, link=None, **options):
    """Return what auto chooses, the weights, and those of a resumed run."""
    options |= {"max_steps": 16, "gradient_accumulation_steps": 1, "logging_steps": 100}
    slow = patch("hf_decentral.sync.handlers.state.RunState.get_link_bandwidth", return_value=link)
    with slow if link else nullcontext():
        trainer = make_trainer(folder, save_strategy="steps", save_steps=14, **options)
        trainer.train()
        chosen, weights = trainer.plugin.averaging, read_weights(trainer.model)
        return chosen, (weights, train(folder, folder / "checkpoint-14", **options))


def evaluate_and_train_twice(folder, stage):
    trainer = make_trainer(folder, stage)
    losses = []
    for _ in range(2):
        trainer.train()
        losses.append(trainer.evaluate()["eval_loss"])
    return losses


def only_evaluate(folder, stage):
    return make_trainer(folder, stage).evaluate()["eval_loss"]


def train_with_trl(folder, method, stage, **options):
    from hf_decentral.script_patches import patch_trainer_classes

    patch_trainer_classes()
    import trl
    from datasets import Dataset
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    words = Tokenizer(models.WordLevel({f"w{k}x": k for k in range(runs.SIZES["vocab_size"])}, "w0x"))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, pad_token="w1x", eos_token="w2x")
    columns = ("prompt", "chosen", "rejected") if method == "DPO" else ("prompt", "completion")
    texts = [["".join(f" w{k}x" for k in x) for x in s["input_ids"].split(3)] for s in runs.make_samples()]
    data = Dataset.from_list([dict(zip(columns, row, strict=False)) for row in texts])
    args = runs.make_arguments(folder, stage, kind=getattr(trl, f"{method}Config"), bf16=False, **options)
    kind = getattr(trl, f"{method}Trainer")
    trainer = kind(os.environ["MODEL"], args=args, train_dataset=data, processing_class=tokenizer)
    trainer.train()
    return read_weights(trainer.model)
