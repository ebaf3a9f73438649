"""Refusals of damaged copies of the ZeRO checkpoints that ``test_round_trip.py`` has written."""

import json
import shutil
from copy import deepcopy
from functools import reduce
from operator import getitem
from unittest.mock import patch

import pytest
import torch

from hf_decentral.errors import CheckpointError
from hf_decentral.features.export import zero_writer
from hf_decentral.features.export.export import export_checkpoint
from hf_decentral.features.export.zero_format import ZeroReader, find_tag_folder
from hf_decentral.job.checkpoint.folder import LAYOUT, MANIFEST, UnusableCheckpointError
from tests.features.sharded.backends import stock_job

ZERO, NORM = "optimizer_state_dict", "model.norm.weight"
MODEL, RANK_1 = "*mp_rank_00_model*", "*rank_1_mp_rank_00_optim*"


def change(pattern, *keys, to=None):
    """Return a function that replaces an entry of some files by ``to(entry)``, or deletes it."""

    def damage(folder):
        for path in folder.glob(f"*/{pattern}"):
            state = torch.load(path, weights_only=False)
            parent = reduce(getitem, keys[:-1], state)
            if to:
                parent[keys[-1]] = to(parent[keys[-1]])
            else:
                del parent[keys[-1]]
            torch.save(state, path)

    return damage


def list_damages(stage):
    """Return pairs of a damage and the text of its refusal."""
    masters = ZERO, "fp32_flat_groups" if stage == 3 else "single_partition_of_fp32_groups"
    inner = ZERO, ZERO if stage == 3 else "base_optimizer_state"
    moments = *inner, "state", 0
    frozen = "frozen_param_fragments" if stage == 3 else "module"
    return [
        (lambda folder: next(folder.glob(f"*/{RANK_1}")).unlink(), "rank_1_.* is missing"),
        (lambda folder: next(folder.glob(f"*/{RANK_1}")).write_bytes(b""), "rank_1_.* is unreadable"),
        (change(MODEL, "param_shapes"), "model_states.pt lacks 'param_shapes'"),
        (change(MODEL, "lr_scheduler"), "model_states.pt lacks 'lr_scheduler'"),
        (change(MODEL, frozen, NORM), f"lacks '{NORM}'"),
        (change(RANK_1, *masters), f"rank_1_.* lacks '{masters[1]}'"),
        (change("*optim*", *masters, 0, to=lambda x: x[:0]), "rank_0_.* has 0 elements"),
        (change(RANK_1, *masters, 0, to=lambda x: x[:-1]), r"rank_1_.* has \d+ elements"),
        (change(RANK_1, *moments, "exp_avg", to=lambda x: x[:-1]), r"rank_1_.*'exp_avg'\] has \d+ elements"),
        (change("*optim*", *moments, "exp_avg_sq"), "lacks 'exp_avg_sq'"),
        (change(RANK_1, *moments), r"rank_1_.*'state'\] lacks 0"),
        (change("*optim*", *inner, "state", to=lambda _: {}), r"'state'\] lacks 0"),
        (change("*optim*", *inner, "param_groups", 0), "has no param group for model"),
        (change("*optim*", *moments, "exp_avg", to=torch.Tensor.byte), "quantized moments"),
    ]


def read_everything(folder):
    reader = ZeroReader(find_tag_folder(folder))
    groups = [{name: slice(0, shape.numel())} for name, shape in reader.shapes.items()]
    dict(reader.iter_frozen_weights({NORM}))
    for name, shape in reader.shapes.items():
        reader.read_master(name, slice(0, shape.numel()))
    reader.read_optimizer(groups)
    return reader


def check_reader(checkpoint, stage, scratch):
    reader = read_everything(checkpoint)
    if len(reader.groups) > 1:
        with pytest.raises(UnusableCheckpointError, match="had different hyperparameters"):
            reader.match_groups([reader.shapes])
    for number, (damage, text) in enumerate(list_damages(stage)):
        damage(copy := shutil.copytree(checkpoint, scratch / f"damaged {stage} {number}"))
        with pytest.raises(UnusableCheckpointError, match=text):
            read_everything(copy)


def check_other_optimizers(checkpoint, scratch):
    """Check that a ZeRO-2 checkpoint is read if it lacks only what its optimizer never saves."""
    inner = "*optim*", ZERO, "base_optimizer_state"
    without_eps = change(*inner, "param_groups", to=lambda groups: [drop(x, "eps") for x in groups])
    with_step = change(*inner, "param_groups", to=lambda groups: [x | {"step": 3} for x in groups])
    optimizers = {
        "BF16_Optimizer": [change("*optim*", ZERO, "dynamic_loss_scale")],
        "Lion": [without_eps, change(*inner, "state", 0, "exp_avg_sq")],
        "SGD without momentum in one group": [without_eps, change(*inner, "state", 0)],
        "Adam that counts steps by group": [with_step, change(*inner, "state", 0, "step")],
    }
    for name, changes in optimizers.items():
        copy = shutil.copytree(checkpoint, scratch / name)
        for apply in changes:
            apply(copy)
        assert read_everything(copy).shapes == read_everything(checkpoint).shapes


def drop(entries, key):
    return {name: value for name, value in entries.items() if name != key}


def make_node_cases(checkpoint, job, settings, scratch):
    """Return cases in which all ranks refuse a copy of a ZeRO-2 checkpoint with the engine's schedule."""
    damages = {
        "has 0 elements": change("*optim*", ZERO, "single_partition_of_fp32_groups", 0, to=lambda x: x[:0]),
        "schedule lacks last_epoch": change(MODEL, "lr_scheduler", "last_epoch"),
        "embed_tokens.weight was not trained": change(MODEL, "param_shapes", 0, "model.embed_tokens.weight"),
    }
    cases = {}
    for text, damage in damages.items():
        damage(copy := shutil.copytree(checkpoint, scratch / f"{text} on 2" / checkpoint.name))
        shutil.copytree(checkpoint, copy.with_name("checkpoint-1"))
        cases[text] = refuse_to_resume, {"job": deepcopy(job), "settings": settings, "text": text}
    return cases


def refuse_to_resume(folder, job, settings, text):
    """Return the checkpoints that remain, of a run that would keep only one."""
    settings = settings | {"save_strategy": "steps", "save_steps": 1, "save_total_limit": 1}
    with pytest.raises(CheckpointError, match=text):
        stock_job.run(folder, job, str(folder / f"checkpoint-{stock_job.SAVED}"), settings)
    return sorted(path.name for path in folder.glob("checkpoint-*"))


def check_export(checkpoint, scratch):
    """Check when an export tells that stock cannot resume, given a checkpoint of a replaced optimizer."""
    copy, output = shutil.copytree(checkpoint, scratch / "edited layout"), scratch / "edited export"
    manifest = json.loads((copy / MANIFEST).read_bytes())
    (model,) = manifest[LAYOUT]["models"]

    def export(*layout):
        shutil.rmtree(output, ignore_errors=True)
        (copy / MANIFEST).write_text(json.dumps(manifest | {LAYOUT: layout and {"models": layout}}))
        return export_checkpoint(copy, output)[-1]

    def check_has_no_zero_files(note, reason):
        assert note.startswith("Stock DeepSpeed cannot resume") and reason in note
        assert find_tag_folder(output) is None and (output / "optimizer.pt").is_file()

    check_has_no_zero_files(export(), "too old")
    check_has_no_zero_files(export(model | {"replaced_optimizer": "Lion"}), "names the optimizer Lion")
    check_has_no_zero_files(export(model | {"groups": [["absent"]]}), "model file lacks absent")
    with patch.object(zero_writer, "find_spec", lambda _: None):
        check_has_no_zero_files(export(model), "DeepSpeed is not installed")
    del model["replaced_optimizer"], model["stock_group"]  # as in 0.6.0
    assert 'without the section "optimizer"' in export(model)
