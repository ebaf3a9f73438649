"""Further features under ZeRO, and TRL's trainers. They take minutes, so ``make clients`` runs them."""

import json

import pytest
from transformers import MixtralConfig

from hf_decentral.features.export.export import export_checkpoint
from tests.features.sharded.deepspeed import launches, runs, scenarios
from tests.features.sharded.deepspeed.runs import INT4, OFFLOAD, STREAM, assert_close, assert_resumed_exactly

pytestmark = pytest.mark.processes
KEEPS_ADAM = {"config": {"zero_force_ds_cpu_optimizer": False}}
SCHEDULER = {"scheduler": {"type": "WarmupLR", "params": {"warmup_max_lr": "auto", "warmup_num_steps": 3}}}
OWN_ADAM = {"optimizer": {"type": "AdamW", "params": {"lr": "auto", "torch_adam": True}}}
RESUMED = {
    "bf16 averaging": {"stage": 2, "bf16": True, "averaging": "bf16"},
    "offloaded stream": {"stage": 1, "zero": OFFLOAD, "has_own_disk": True, **STREAM},
    "streamed adapter": {"stage": 3, "has_lora": True, "has_own_disk": True, **STREAM},
    "quantized adapter": {"stage": 3, "has_lora": True, "bf16": True, **INT4},
    "int4 in stage 1": {"stage": 1, "bf16": True, **INT4},
    "subbit": {"stage": 2, "suffix": " wide", **INT4, "averaging": "subbit"},
    "the config's scheduler": {"stage": 3, "config": SCHEDULER, "warmup_steps": 3},
    "the config's optimizer": {"stage": 2, "config": OWN_ADAM, "optim": "adamw_torch"},
}
COMPARED = {
    "adapter": (runs.train, 2, {"has_lora": True}),
    "round robin": (runs.train, 2, {"zero": {"round_robin_gradients": True}}),
    "cta": (runs.train, 3, {"order": "cta"}),
    "atc": (runs.train, 2, {"order": "atc"}),
    "offloaded loop": (runs.run_loop, 2, {"zero": OFFLOAD}),
    "evaluation": (scenarios.only_evaluate, 3, {}),
    "SFT": (scenarios.train_with_trl, 3, {"method": "SFT"}),
    "DPO in stage 2": (scenarios.train_with_trl, 2, {"method": "DPO"}),
    "DPO in stage 3": (scenarios.train_with_trl, 3, {"method": "DPO"}),
}


@pytest.fixture
def launch(root, request):
    def run(function, node_size=2, **options):
        return runs.run_on_nodes(node_size, root, {request.node.name: (function, options)})[request.node.name]

    run.checkpoint = f"{request.node.name} on 2/checkpoint-2"
    return run


@pytest.mark.parametrize("name", RESUMED)
def test_a_resume_is_bitwise(launch, name):
    assert_resumed_exactly(launch(runs.train_and_resume, **RESUMED[name]))


@pytest.mark.parametrize("settings", [STREAM, {"topology": "allreduce", "averaging": "int4"}])
def test_a_loop_resumes_bitwise(launch, settings):
    assert_resumed_exactly(launch(runs.run_loop_and_resume, stage=3, **settings))


@pytest.mark.parametrize("name", COMPARED)
def test_nodes_train_as_unsharded_workers(launch, name):
    function, stage, options = COMPARED[name]
    node_size = 2 if name == "evaluation" else 1  # its loss depends on how the batches are cut
    expected = launch(function, node_size, stage=0, **options)[0]
    assert_close(launch(function, stage=stage, **options), [expected] * 4, 1e-5)


def test_a_node_may_have_one_process(launch):
    assert_close(launch(runs.train, 1, stage=3), launch(runs.train, 1, stage=0), 1e-5)


@pytest.mark.parametrize("stage", [2, 3])
def test_offloaded_gradients_are_clipped_by_the_norm_of_their_mean(launch, stage):
    options = {"stage": stage, "max_steps": 1, **INT4, **KEEPS_ADAM}
    assert_close(launch(runs.train, zero=OFFLOAD, **options), launch(runs.train, **options), 1e-6)


@pytest.mark.parametrize(("stage", "zero"), [(2, OFFLOAD), (3, None), (3, OFFLOAD)])
def test_under_compression_all_nodes_skip_an_overflow(launch, stage, zero):
    results = launch(scenarios.overflow_on_one_node, stage=stage, zero=zero, **INT4)
    assert_close(results, [((1, runs.STEPS - 1, 8.0), results[0][1])] * 4)


@pytest.mark.parametrize(("link", "averaging"), [(1e5, "stream"), (1e12, "plain")])
def test_auto_chooses_by_the_link_and_resumes(launch, link, averaging):
    results = launch(scenarios.choose_automatically, stage=3, topology="auto", link=link)
    assert results[0][0].startswith(averaging)
    assert_resumed_exactly([weights for _, weights in results])


def test_an_automatic_format_resumes(launch):
    results = launch(scenarios.choose_automatically, stage=2, **INT4 | {"averaging": "auto"})
    assert_resumed_exactly([weights for _, weights in results])


@pytest.mark.parametrize("options", [{"stage": 2, "bf16": True}, {"stage": 3, "suffix": " experts"}])
def test_the_best_model_is_loaded_also_from_an_older_layout(launch, root, options):
    runs.write_model(root / "model experts", MixtralConfig(**runs.SIZES | {"intermediate_size": 32}))
    launch(scenarios.load_best_model, **options)


@pytest.mark.parametrize("options", [{}, {"has_lora": True}, STREAM, INT4])
def test_a_run_resumes_bitwise_after_a_signal(launch, options):
    launch(scenarios.stop_by_signal, stage=3, **options)
    resumed = launch(runs.train, stage=3, checkpoint=launch.checkpoint, **options)
    assert_close(resumed, launch(runs.train, stage=3, **options))


def test_a_checkpoint_resumes_on_other_processes_and_stages(launch):
    launch(runs.train, stage=3, **runs.SAVES)
    expected = launch(runs.train, 1, stage=0, checkpoint=launch.checkpoint)[0]
    assert_close(launch(runs.train, 3, stage=2, checkpoint=launch.checkpoint)[0], expected, 1e-5)
    launch(scenarios.refuse_other_stage, checkpoint=launch.checkpoint)
    expected = launch(scenarios.resume_from_export, 1, stage=0, checkpoint=launch.checkpoint)[0]
    assert_close(
        launch(scenarios.resume_from_export, stage=2, checkpoint=launch.checkpoint)[0], expected, 1e-5
    )


def test_8_bit_moments_resume_on_the_same_nodes_and_are_never_called_a_mean(launch, root, tmp_path):
    options = {"stage": 2, "optim": "adamw_bnb_8bit", "suffix": " wide"}
    assert_resumed_exactly(launch(runs.train_and_resume, **options))
    warnings = launch(scenarios.resume_and_list_warnings, 1, checkpoint=launch.checkpoint, **options)[0]
    assert "with new moments" in warnings
    launch(scenarios.refuse_other_stage, checkpoint=launch.checkpoint, **options | {"stage": 3})
    notes = export_checkpoint(root / launch.checkpoint, tmp_path / "exported")
    assert "with new moments" in notes[-2] and "Stock ZeRO-2 resumes" in notes[-1]
    launch(runs.train, checkpoint=tmp_path / "exported", **options | {"stage": 3})
    launch(scenarios.resume_stock_deepspeed, checkpoint=tmp_path / "exported", **options)


def test_stage_2_keeps_an_edit(launch):
    assert launch(scenarios.edit_after_training, stage=2)[0].eq(3).all()


@pytest.mark.parametrize("stage", [2, 3])
def test_a_second_training_continues(launch, stage):
    first, second = launch(scenarios.evaluate_and_train_twice, stage=stage)[0]
    assert second < first


@pytest.mark.parametrize(("kind", "stage"), [("trainer", 3), ("loop", 2)])
def test_a_launch_file_streams_an_unmodified_script(root, tmp_path, kind, stage):
    output = launches.launch_with_accelerate(
        tmp_path, root / "model", kind, stage, DECENTRAL_AVERAGING="stream"
    )
    assert "2 workers of 2 processes" in output and "stream" in output


def test_the_deepspeed_command_passes_variables_on(root, tmp_path):
    (tmp_path / "zero.json").write_text(json.dumps(runs.make_config(3)))
    words = f"deepspeed -H hostfile --master_addr 127.0.0.1 --master_port {launches.find_free_port()}".split()
    words += [launches.SCRIPT, "trainer", str(root / "model"), "--deepspeed", "zero.json"]
    output = launches.launch(tmp_path, root / "model", words, DECENTRAL_AVERAGING="int4")
    assert "2 workers of 2 processes on 2 machines" in output and "int4" in output
