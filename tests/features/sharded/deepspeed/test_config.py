"""What cannot work under ZeRO is refused from the config and the settings, without DeepSpeed."""

import pytest

from hf_decentral.errors import LaunchError
from hf_decentral.features.sharded.deepspeed import config as configs
from hf_decentral.job.config.sources import resolve_settings
from tests.features.sharded.deepspeed.runs import OFFLOAD, make_config, record_warnings

WIDE_GRADIENTS = {"bf16": {"enabled": True}, "data_types": {"grad_accum_dtype": "fp32"}}


@pytest.mark.parametrize(
    ("config", "text"),
    [
        ({}, "stage 0"),
        (make_config(2, config={"checkpoint": {"load_universal": True}}), "load_universal"),
        (make_config(2, config={"tensor_parallel": {"autotp_size": 2}}), "autotp_size: 2"),
        (make_config(2, config={"sequence_parallel_size": 4}), "sequence_parallel_size: 4"),
        (make_config(2, config={"expert_parallel": {"enabled": True}}), "expert_parallel"),
        (make_config(2, config={"optimizer": {"type": "Muon"}}), "Muon"),
        (make_config(3, {"pipeline_loading_checkpoint": True}), "pipeline_loading_checkpoint"),
        (make_config(2, {"zenflow": {}}), "zenflow"),
        (make_config(3, {"offload_optimizer": {"device": "nvme"}}), "offload_optimizer_device: cpu"),
        (make_config(3, {"offload_optimizer": {"device": "cpu", "ratio": 0.3}}), "ratio 0.3"),
        (make_config(1, config=WIDE_GRADIENTS), "grad_accum_dtype"),
        (
            {
                "zero_optimization": {"stage": 1},
                "bfloat16": {"enabled": True},
                "data_types": WIDE_GRADIENTS["data_types"],
            },
            "grad_accum_dtype",
        ),
    ],
)
def test_a_config_is_refused_with_its_entry(config, text):
    with pytest.raises(LaunchError, match=f"(?s){text}.*decentral_topology: allreduce"):
        configs.check_config(config)


@pytest.mark.parametrize("prefix", ["gather_16bit", "stage3_gather_16bit", "stage3_gather_fp16"])
def test_gathering_on_save_has_one_name(prefix):
    fitted = configs.fit_config_to_node(
        {configs.ZERO: {"stage": 3, f"{prefix}_weights_on_model_save": False}}
    )
    assert fitted[configs.ZERO] == {"stage": 3, "stage3_gather_16bit_weights_on_model_save": True}


@pytest.mark.parametrize(
    ("stage", "passes", "is_kept"), [(1, 2, False), (2, 2, False), (2, 1, True), (3, 2, True)]
)
def test_overlap_comm_gives_way_with_a_warning_where_it_would_wait_for_the_network(stage, passes, is_kept):
    config = make_config(stage, {"overlap_comm": True})
    with record_warnings() as read:
        configs.avoid_device_waits(config, passes)
    assert config[configs.ZERO]["overlap_comm"] == is_kept == ("overlap_comm" not in read())
    assert config["timers"] == {"throughput": {"synchronized": False}}


def test_a_config_that_asks_for_synchronized_timers_is_kept_with_a_warning():
    config = make_config(2, {"overlap_comm": True}, {"timers": {"throughput": {"synchronized": True}}})
    with record_warnings() as read:
        configs.avoid_device_waits(config, 2)
    assert config[configs.ZERO]["overlap_comm"] and config["timers"]["throughput"]["synchronized"]
    assert "Remove that entry" in read()


def test_older_names_of_offloading_are_read():
    zero = configs.resolve_aliases(make_config(3, {"cpu_offload": True, "cpu_offload_param": False}))[
        configs.ZERO
    ]
    assert zero["offload_optimizer"] == {"device": "cpu"} and "offload_param" not in zero


def test_parallelism_of_size_one_is_accepted():
    configs.check_config(make_config(3, OFFLOAD, {"sequence_parallel_size": 1, **WIDE_GRADIENTS}))


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({"topology": "auto", "write_cluster": "cluster.json"}, "cluster file"),
        ({"topology": "allreduce", "averaging": "bf16"}, "'bf16'"),
        ({"topology": "ring", "averaging": "plain; *.bias: own"}, "bias"),
    ],
)
def test_a_setting_is_refused_with_its_value(settings, text):
    with pytest.raises(LaunchError, match=text):
        configs.check_settings(resolve_settings(settings))


def test_a_stock_run_is_told_that_offload_replaces_its_optimizer():
    with record_warnings() as read_warnings:
        configs.warn_if_optimizer_is_replaced(make_config(2), "accumadam")
        assert not read_warnings()
        configs.warn_if_optimizer_is_replaced(make_config(2, OFFLOAD), "accumadam")
    assert "--optim accumadam is not used" in read_warnings()
