"""Each stored format is written with its version, and a newer one is refused. tests/compat has old ones."""

import json

import pytest
import torch

from hf_decentral import decentralize, gossip, migrations
from hf_decentral.errors import CheckpointError, LaunchError, SettingsError
from hf_decentral.job.checkpoint.commit import write_manifest
from hf_decentral.job.checkpoint.folder import get_saved_world_size, read_manifest
from hf_decentral.job.planner.cluster import Cluster
from hf_decentral.job.planner.measured import (
    ClusterProfile,
    ModelWorkload,
    read_cluster_file,
    write_cluster_file,
)
from hf_decentral.launch.remote.launch_folder import Launch, LaunchFolder
from hf_decentral.migrations.tensors import restore_local_weights, split_buffer_residual
from hf_decentral.sync.replicas.checksums import compute_tensor_checksum
from hf_decentral.sync.transport.memory import InMemoryTransport
from hf_decentral.tools.experiments.conditions import Conditions
from hf_decentral.tools.experiments.kept_flags import choose_stream_validation_tokens
from hf_decentral.tools.experiments.records import read_record, write_record
from hf_decentral.tools.experiments.report import load_comparison, write_experiment_index
from hf_decentral.tools.experiments.results import read_run
from hf_decentral.tools.simulator.save import SimulationCheckpoint

PROFILE = ClusterProfile(2, Cluster("1"), ModelWorkload(1e6))
RUN = {"bleu": 1.0, "validation_tokens": 64}

# How to write and read each file, and the reader's error.
FORMATS = {
    "decentral.json": (
        lambda p: write_manifest(p.parent, {}),
        lambda p: read_manifest(p.parent),
        CheckpointError,
    ),
    "cluster.json": (lambda p: write_cluster_file(p, PROFILE), read_cluster_file, SettingsError),
    "launch.json": (
        lambda p: LaunchFolder(p.parent).save(Launch()),
        lambda p: LaunchFolder(p.parent).launch,
        LaunchError,
    ),
    "job.json": (lambda p: write_record(p, RUN), lambda p: read_record(p.parent), CheckpointError),
    "summary.json": (lambda p: write_record(p, RUN), lambda p: read_run(p.parent), CheckpointError),
    "settings.json": (
        lambda p: write_record(p, RUN),
        lambda p: choose_stream_validation_tokens(None, p),
        CheckpointError,
    ),
}


@pytest.mark.parametrize("name", FORMATS)
def test_a_newer_file_is_refused_with_both_versions(name, tmp_path):
    write, read, error = FORMATS[name]
    path = tmp_path / "run" / name
    path.parent.mkdir()
    write(path)
    assert read(path)

    content = json.loads(path.read_text())
    (key,) = content.keys() & {"version", "format_version"}
    path.write_text(json.dumps(content | {key: 99}))
    with pytest.raises(
        error, match=rf"(?s)run.* version 99.*up to version {content[key]}.*Install the release"
    ):
        read(path)


def test_a_newer_experiment_is_refused_and_not_called_damaged(tmp_path):
    write_experiment_index(tmp_path, [], Conditions(), with_paper=False)
    path = tmp_path / "experiment.json"
    assert json.loads(path.read_text())["format_version"] == migrations.RUN_VERSION
    path.write_text('{"format_version": 99}')  # a later release may have other keys
    newest = migrations.RUN_VERSION
    with pytest.raises(CheckpointError, match=rf"(?s)experiment\.json .* version 99.*up to version {newest}"):
        load_comparison([tmp_path])


def test_a_newer_simulation_is_refused_and_the_first_finds_its_clock(tmp_path):
    path = tmp_path / "run.pt"
    checkpoint = SimulationCheckpoint(path, {})
    checkpoint.write({})
    content = torch.load(path)
    assert content["version"] == migrations.SIMULATION_VERSION
    torch.save(content | {"version": 99}, path)
    with pytest.raises(CheckpointError, match=r"run\.pt has format version 99"):
        checkpoint.load()

    torch.save({"about": {}, "state": {"clock": 3, "simulation": {}}}, path)
    assert checkpoint.load()["simulation"] == {"clock": 3}


def test_a_newer_gossip_state_is_refused_before_anything_is_loaded():
    weights = torch.nn.Parameter(torch.zeros(2, 3))
    optimizer = decentralize(torch.optim.SGD([weights], lr=0.1), "ring", transport=InMemoryTransport(2))
    state = optimizer.state_dict()
    assert state["hf_decentral"]["version"] == migrations.GOSSIP_VERSION
    state["hf_decentral"].update(version=99, step=5)
    state["param_groups"][0]["lr"] = 0.5
    with pytest.raises(CheckpointError, match="gossip state has format version 99"):
        optimizer.load_state_dict(state)
    assert gossip(optimizer).step == 0 and optimizer.param_groups[0]["lr"] == 0.1


def test_an_old_manifest_is_completed_and_its_file_stays(tmp_path):
    text = '{"version": 1, "workers": 2, "files": {}}'
    (tmp_path / "decentral.json").write_text(text)
    manifest = read_manifest(tmp_path)
    assert get_saved_world_size(manifest) == (2, 2)
    assert manifest["crc32"] == {} and not manifest["has_adapter_format"]
    assert (tmp_path / "decentral.json").read_text() == text


def test_a_number_that_was_recorded_as_text_equals_the_number(tmp_path):
    recorded = {
        "lr": "6e-4",
        "allreduce": "{'lr': '1e-3', 'optim': 'adamw'}",
        "model": "run-1e3",
        "seed": "0",
    }
    (tmp_path / "job.json").write_text(json.dumps(recorded))
    today = {"lr": 6e-4, "allreduce": {"lr": 1e-3, "optim": "adamw"}, "model": "run-1e3", "seed": 0}
    assert read_record(tmp_path) == {name: str(value) for name, value in today.items()}
    assert migrations.format_setting("6e-4") == "0.0006"  # as a flag gives it


def test_the_residual_of_a_whole_fsdp_buffer_is_divided_among_its_parameters():
    residuals = {"block:8": torch.arange(8.0), "other:8": torch.ones(8)}
    split_buffer_residual(residuals, "block", {"block.weight": (2, 3), "block.bias": (2,)})
    assert {name: values.tolist() for name, values in residuals.items()} == {
        "block.weight": [0, 1, 2, 3, 4, 5],
        "block.bias": [6, 7],
        "other:8": [1] * 8,
    }


def test_local_weights_replace_only_those_of_the_model_file():
    loaded, edited = torch.zeros(3), torch.ones(3)
    local = (compute_tensor_checksum(loaded), torch.full((3,), 7.0))
    restore_local_weights({"local": dict.fromkeys(range(3), local)}, [loaded, edited])
    assert loaded.tolist() == [7, 7, 7] and edited.tolist() == [1, 1, 1]
