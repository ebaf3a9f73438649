"""Under real ZeRO, two nodes train, save and resume as two unsharded workers do."""

import pytest
import torch
from safetensors.torch import load_file

from hf_decentral.features.export.export import export_checkpoint
from tests.cells import select_cases
from tests.features.sharded.deepspeed import runs, scenarios, unmodified
from tests.features.sharded.deepspeed.runs import INT4, OFFLOAD, STREAM, assert_close, assert_resumed_exactly
from tests.versions import needs_exact_losses

pytestmark = [pytest.mark.processes, pytest.mark.exhaustive]
STAGES = {f"stage {stage}": (runs.train_and_resume, {"stage": stage}) for stage in (1, 2, 3)}
RESUMED = {
    "stream": (runs.train_and_resume, {"stage": 3, "bf16": True, **STREAM}),
    "int4": (runs.train_and_resume, {"stage": 2, "has_own_disk": True, **INT4}),
    "loop": (runs.run_loop_and_resume, {"stage": 3}),
}


@pytest.fixture(scope="module")
def unsharded(root):
    cases = {
        "gossip": (runs.train, {"stage": 0, **runs.SAVES}),
        "allreduce": (runs.train, {"stage": 0, **INT4, "averaging": "plain"}),
        "loop": (runs.run_loop, {"stage": 0}),
        "stream bytes": (scenarios.count_sent_bytes, {"stage": 0, **STREAM}),
    }
    results = runs.run_on_nodes(1, root, cases)
    return {name: results[name][0] for name in cases}


@pytest.fixture(scope="module")
def pairs(request, root):
    cases = {
        "best": (scenarios.load_best_model, {"stage": 3, "has_lora": True}),
        "overflow": (scenarios.overflow_on_one_node, {"stage": 2}),
        "by hand 2": (scenarios.save_by_hand, {"stage": 2}),
        "by hand 3": (scenarios.save_by_hand, {"stage": 3}),
        "gather": (scenarios.gather_during_training, {}),
        "edit": (scenarios.edit_after_training, {"stage": 3}),
        "masters 2": (scenarios.edit_master_weights_and_save, {"stage": 2, **STREAM}),
        "masters 3": (scenarios.edit_master_weights_and_save, {"stage": 3}),
        "teacher": (scenarios.average_partitioned_teacher, {}),
        "error 2": (scenarios.raise_inside_the_mean, {"stage": 2, **STREAM}),
        "error 3": (scenarios.raise_inside_the_mean, {"stage": 3}),
        "config": (scenarios.train_with_foreign_config, {}),
        "int4 bytes": (scenarios.count_sent_bytes, {"stage": 3, **INT4}),
        "stream bytes": (scenarios.count_sent_bytes, {"stage": 2, **STREAM}),
        "stock": (scenarios.use_stock_deepspeed, {}),
        "refusals": (scenarios.refuse_before_loading, {}),
        "signal": (scenarios.stop_by_signal, {"stage": 2, "zero": OFFLOAD | {"round_robin_gradients": True}}),
        "unmodified": (unmodified.run_scripts, {}),  # last, since its patches stay
    }
    return runs.run_on_nodes(
        2, root, select_cases(request, STAGES | RESUMED | cases, ["stage 2", "error 2", "stock"])
    )


@pytest.fixture(scope="module")
def triples(root):
    three_nodes = scenarios.train_and_resume_with_outer_lr, {"stage": 2, "nodes": 3, **STREAM}
    return runs.run_on_nodes(3, root, STAGES | {"three nodes": three_nodes})


def test_a_model_may_load_before_the_arguments(pairs):
    assert_close(pairs["unmodified"][0]["early"], pairs["stage 3"][0][0], 0)


def test_accumadam_replaces_the_optimizer_that_a_loop_leaves_to_the_config(pairs):
    for result in pairs["unmodified"]:
        torch.testing.assert_close(result["dummy"], result["own"], rtol=0, atol=0)


def test_three_nodes_stream_through_owners_and_resume_bitwise(triples):
    assert_resumed_exactly(triples["three nodes"])


@pytest.mark.parametrize("nodes", ["pairs", "triples"])
@pytest.mark.parametrize("stage", STAGES)
def test_nodes_train_as_two_unsharded_workers_and_resume_bitwise(unsharded, request, nodes, stage):
    results = request.getfixturevalue(nodes)[stage]
    assert_close(results[0][0], unsharded["gossip"], 1e-5)
    assert_resumed_exactly(results)


@pytest.mark.parametrize("name", RESUMED)
def test_other_methods_resume_bitwise(pairs, name):
    assert_resumed_exactly(pairs[name])


def test_a_loop_trains_as_two_unsharded_workers(pairs, unsharded):
    assert_close(pairs["loop"][0][0], unsharded["loop"], 1e-5)


def test_quantized_gradients_stay_near_all_reduce(pairs, unsharded, root):
    def measure_distance(weights):
        return torch.cat([(x - unsharded["allreduce"][name]).flatten() for name, x in weights.items()]).norm()

    start = load_file(root / "model/model.safetensors")
    assert measure_distance(pairs["int4"][0][0]) < 0.25 * measure_distance(start)


def test_the_codecs_get_rows(pairs, unsharded):
    assert 0.5 < sum(pairs["int4 bytes"][:2]) < 0.75
    assert sum(pairs["stream bytes"][:2]) == pytest.approx(unsharded["stream bytes"], rel=0.1)


def test_a_checkpoint_does_not_grow_with_the_processes(pairs, triples, root):
    def count_elements(size):
        states = map(torch.load, (root / f"stage 2 on {size}").glob("checkpoint-2/decentral_worker_*"))
        return sum(x["decentral_shard"].numel() for state in states for x in state["models"][0].values())

    assert count_elements(2) == count_elements(3) > 0
    assert not list(root.glob("stage*/checkpoint-2/global_step*"))


def test_each_disk_has_the_whole_adapter_and_a_later_patch_runs_inside_every_wrapper(pairs, root):
    assert_close(*map(load_file, root.glob("best on 2/disk*/run/checkpoint-2/adapter_model.safetensors")))
    assert pairs["best"] == [[]] * 4


def test_an_overflow_on_one_node_delays_no_schedule(pairs):
    (first, weights), _, (second, others), _ = pairs["overflow"]
    assert (first, second) == ((0, runs.STEPS, 16), (1, runs.STEPS, 8))
    assert_close(weights, others)


@pytest.mark.parametrize("stage", [2, 3])
def test_saving_by_hand_gives_the_whole_mean(pairs, stage):
    (first, saved), _, (second, saved_by_second), _ = pairs[f"by hand {stage}"]
    mean = {name: (first[name] + second[name]) / 2 for name in first}
    for weights in saved + saved_by_second:
        assert_close({name: weights[name] for name in mean}, mean, 1e-7)


def test_gathered_parameters_are_the_mean_between_steps_and_leave_the_training_alone(pairs):
    first, _, second, _ = (seen["own"] for seen, _ in pairs["gather"])
    assert not torch.equal(first["model.norm.weight"], second["model.norm.weight"])
    for seen, undisturbed in pairs["gather"]:
        assert_close(seen["between"], {name: (first[name] + second[name]) / 2 for name in first}, 1e-7)
        assert_close(seen["inside"], seen["own"]["model.norm.weight"], 0)
        assert_close(seen["later"], undisturbed["later"], 0)


def test_a_partitioned_teacher_is_averaged(pairs):
    first, _, second, _ = (before[1] for before, *_ in pairs["teacher"])
    for before, inside, after, final in pairs["teacher"]:
        assert_close(inside[1], {name: (first[name] + second[name]) / 2 for name in first}, 1e-7)
        assert_close((inside, after, final), (pairs["teacher"][0][1], before, inside))
        assert not torch.equal(inside[0], before[0])


@pytest.mark.parametrize("stage", [2, 3])
def test_an_error_inside_the_mean_leaves_the_training_unchanged(pairs, stage):
    for interrupted, plain in pairs[f"error {stage}"]:
        assert_close(interrupted, plain)


def test_an_edit_on_the_first_rank_reaches_all_nodes(pairs):
    assert pairs["edit"][0].eq(3).all()


@pytest.mark.parametrize("stage", [2, 3])
def test_a_save_keeps_an_edit_of_the_master_weights_and_one_of_the_model(pairs, stage):
    for whole_and_resumed in pairs[f"masters {stage}"]:
        for weights in whole_and_resumed:
            assert (weights["model.norm.weight"] - 0.5).abs().max() < 0.02
            assert (weights["model.layers.0.input_layernorm.weight"] - 2).abs().max() < 0.02


def test_the_config_replaces_neither_the_optimizer_nor_the_groups(pairs, unsharded):
    weights, warnings = pairs["config"][0]
    assert_close(weights, unsharded["gossip"], 1e-5)
    assert "AdamW in DeepSpeed's config is not used" in warnings and "zero_hpz_partition_size" in warnings


def test_all_processes_refuse_before_the_model_loads(pairs):
    assert pairs["refusals"] == [None] * 4


@needs_exact_losses
def test_stock_deepspeed_still_trains_as_ddp(pairs, unsharded):
    assert_close(pairs["stock"][0], unsharded["allreduce"], 1e-5)


@pytest.mark.parametrize("name", ["signal on 2", "stage 3 on 2"])
def test_an_export_has_the_model_and_moments_of_unsharded_workers(pairs, unsharded, root, tmp_path, name):
    assert pairs[name.removesuffix(" on 2")]
    for run in (name, "gossip on 1"):
        export_checkpoint(root / run / "checkpoint-2", tmp_path / run, max_grad_norm=None)
    assert_close(*map(load_file, tmp_path.glob("*/model.safetensors")), 1e-5)
    assert_close(*(torch.load(path)["state"] for path in tmp_path.glob("*/optimizer.pt")), 1e-6)
