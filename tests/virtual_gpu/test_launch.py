"""``hf-decentral launch`` on machines with virtual GPUs, directly and through ssh."""

import json
import os
import re
import shutil
import subprocess
from itertools import product
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from hf_decentral.tools.bench.launch import run_workers
from hf_decentral.tools.bench.namespaces import NamespaceHosts
from tests import processes, warm
from tests.cells import both_parts
from tests.launch.base_model import save_base_model
from tests.launch.images import TOOLS
from tests.launch.rig import VARIABLES, Machines, needs_namespaces, needs_sshd
from tests.scripts.launches import write_sharded_config
from tests.sync.allreduce.reducer.habits import run_alone
from tests.virtual_gpu.build import build_extension
from tests.virtual_gpu.events import MARK
from tests.virtual_gpu.marks import needs_virtual_gpus

pytestmark = [pytest.mark.processes, needs_virtual_gpus, pytest.mark.needs("g++")]
HERE = Path(__file__).parent
TRAIN = "worker.py train --max_steps 6 --learning_rate 1e-2 --per_device_train_batch_size 4 --logging_steps 3"


@pytest.fixture(scope="module")
def python(tmp_path_factory):
    build_extension()
    return warm.start_server(
        warm.FOLDER / f"{tmp_path_factory.mktemp('gpu').name}-{os.getpid()}", "tests.virtual_gpu.server"
    )


@pytest.fixture
def machines(tmp_path, python):
    with Machines(tmp_path, python=python) as machines:
        machines.write("worker.py", (HERE / "worker.py").read_text())
        machines.start_sshd(1, CUDA_VISIBLE_DEVICES="0,1")
        yield machines


def launch(machines, line, gpus="0"):
    first = machines.launch_by_ssh(line, CUDA_VISIBLE_DEVICES=gpus)
    assert first.end() == 0 and MARK not in first.output, first.output
    return first.output


def read_equal_weights(machines):
    weights = [torch.load(machines.folders[rank > 0] / f"weights{rank}.pt") for rank in range(3)]
    assert all(torch.equal(own, weights[0]) for own in weights)
    return weights[0]


def run_on_two_gpus(python, script, *arguments):
    return run_on_gpus(2, python, script, *arguments)


def run_on_gpus(count, python, script, *arguments, timeout=240):
    gpus = ",".join(map(str, range(count)))
    torchrun = [python, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    return subprocess.run(
        [*torchrun, f"--nproc-per-node={count}", HERE / script, *arguments],
        env=os.environ | VARIABLES | {"CUDA_VISIBLE_DEVICES": gpus, "GLOO_SOCKET_IFNAME": "lo"},
        capture_output=True,
        text=True,
        timeout=timeout,
    )


@pytest.mark.exhaustive
def test_planted_faults_are_caught(python):
    ended = run_on_two_gpus(python, "faults.py")
    assert ended.stdout.count("caught 14 faults") == 2 and MARK in ended.stderr, ended.stderr


@pytest.mark.exhaustive
@needs_namespaces
@needs_sshd
def test_one_and_two_gpus_train_alike_directly_and_through_ssh(machines):
    plain_ddp = launch(machines, "worker.py select_no_gpu")
    assert "goes through ssh" not in plain_ddp and plain_ddp.count("auto chose") == 1
    quantized = f"--averaging int4 --balance 1,1 {TRAIN} --output_dir out"
    bar = launch(machines, quantized)
    direct = read_equal_weights(machines)
    for host in (0, 1):
        machines.allow_only_ssh(host)
    printed = launch(machines, f"{quantized} --disable_tqdm true")
    assert "goes through ssh" in printed and torch.equal(read_equal_weights(machines), direct)

    state = json.loads((machines.folders[0] / "out/checkpoint-6/trainer_state.json").read_text())
    assert state["log_history"][-1]["waited_seconds"] > 0  # on autograd's thread
    for output in (bar, printed):
        assert "train() took" in output and " each; computing " in output
        assert "'train_loss'" in output and "'sync_" not in output and "'waited_seconds'" not in output

    gossip = launch(machines, f"--topology ring {TRAIN} --optim accumadam --output_dir gossip")
    assert "Optimizer: accumadam" in gossip and "'consensus_distance'" in gossip
    assert not torch.equal(read_equal_weights(machines), direct)


@pytest.mark.exhaustive
@needs_namespaces
@needs_sshd
def test_all_collectives_and_methods_work_through_ssh_until_a_machine_is_lost(machines):
    output = launch(machines, "--tunnel --averaging plain worker.py communicate", gpus="0,1")
    assert output.count("outlived the other machine") == 2


@pytest.mark.exhaustive
@needs_namespaces
@needs_sshd
def test_a_launch_file_starts_sharded_workers_through_ssh(machines, tmp_path):
    root = HERE.parents[1]
    sharded = write_sharded_config(tmp_path).read_text()
    machines.write("sharded.yaml", sharded)
    line = f"--tunnel --config_file sharded.yaml {root}/scripts/examples/train.py --max_steps 2"
    output = launch(machines, f"{line} --per_device_eval_batch_size 64", gpus="0,1")
    assert "2 workers" in output and "in int4" in output
    assert (machines.folders[0] / "runs/first/model.safetensors").exists()


@pytest.mark.exhaustive
def test_scripts_for_one_gpu_train_on_two(python, tmp_path):
    (alone,) = processes.run(1, run_alone, str(tmp_path), {})
    torch.save(alone, tmp_path / "alone.pt")
    ended = run_on_two_gpus(python, "one_gpu_scripts.py", tmp_path)
    assert not ended.returncode and MARK not in ended.stderr, ended.stderr


def launch_same_batch(python, folder, workers, script, argument, gpus):
    launch = [python, "-m", "hf_decentral.cli", "launch", "--machines=1", "--port=0", "--same-batch"]
    ended = subprocess.run(
        [*launch, f"--processes={workers}", shutil.copy(HERE / script, folder), argument],
        cwd=folder,
        env=os.environ | VARIABLES | {"CUDA_VISIBLE_DEVICES": gpus, "VIRTUAL_GPU_SPARE": str(workers)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=240,
    )
    output = ended.stdout
    assert not ended.returncode and MARK not in output and "share a GPU" not in output, output
    return output


@pytest.mark.exhaustive
@pytest.mark.parametrize(("workers", "place"), [(1, "loss"), (2, "loss"), (2, "callback")])
def test_under_same_batch_spare_gpus_late_indices_and_old_random_states_work(
    workers, place, python, tmp_path
):
    output = launch_same_batch(python, tmp_path, workers, "late_indices.py", place, "3,2,1")
    for rank in range(workers):
        assert f"worker {rank} has GPU {3 - rank} and {3 - workers}" in output


@pytest.mark.exhaustive
@pytest.mark.parametrize("habit", ["for_one_gpu", "by_rank"])
def test_under_same_batch_every_name_of_a_gpu_means_the_workers(habit, python, tmp_path):
    output = launch_same_batch(python, tmp_path, 2, "device_names.py", habit, "3,2")
    assert "worker 0 has GPU 3" in output and "worker 1 has GPU 2" in output
    assert ("slows every operation" in output) == (habit == "by_rank")


def test_gradients_from_two_threads_leave_whole_and_in_order(python):
    ended = run_on_two_gpus(python, "autograd_threads.py")
    assert not ended.returncode and MARK not in ended.stderr, ended.stderr


def test_a_step_of_plain_all_reduce_has_one_host_wait_and_one_nccl_call(python):
    ended = run_on_two_gpus(python, "plain_step.py")
    assert not ended.returncode and MARK not in ended.stderr, ended.stderr


def test_no_bucket_stalls_the_backward_pass_whichever_stream_nccls_futures_block(python):
    ended = run_on_two_gpus(python, "futures.py")
    assert not ended.returncode and MARK not in ended.stderr, ended.stderr


@pytest.mark.exhaustive
def test_gpt2_s_steps_wait_for_no_gpu_and_its_baseline_is_torch_s_ddp(python, tmp_path):
    ended = run_on_two_gpus(python, "pretraining.py", tmp_path)
    assert not ended.returncode and MARK not in ended.stderr, ended.stderr


@pytest.mark.exhaustive
def test_translation_s_updates_wait_for_no_gpu_and_its_baseline_is_torch_s_ddp(python, tmp_path):
    ended = run_on_two_gpus(python, "translation.py", tmp_path)
    assert not ended.returncode and MARK not in ended.stderr, ended.stderr


@pytest.mark.exhaustive
def test_a_bf16_adapter_uses_the_idle_link_with_solver_handles_from_before_step_1(python):
    ended = run_on_two_gpus(python, "adapter.py")
    assert not ended.returncode and MARK not in ended.stderr, ended.stderr


def test_accumadam_averages_in_its_step_and_survives_an_overflow(python):
    ended = run_on_two_gpus(python, "accumadam.py")
    assert not ended.returncode and MARK not in ended.stderr, ended.stderr


@pytest.mark.exhaustive
def test_packs_take_only_their_scratch_space_and_ddp_nodes_can_read_them(python, tmp_path):
    ended = run_on_gpus(4, python, "packs.py", tmp_path)
    assert not ended.returncode and MARK not in ended.stderr, ended.stderr


@pytest.mark.exhaustive
def test_a_second_pass_needs_free_memory(python):
    ended = run_on_two_gpus(python, "second_pass.py")
    assert not ended.returncode and MARK not in ended.stderr, ended.stderr


@pytest.mark.exhaustive
def test_regrouping_keeps_ddps_steps_and_needs_free_memory(python, tmp_path):
    ended = run_on_two_gpus(python, "regrouping.py", tmp_path)
    assert not ended.returncode and MARK not in ended.stderr, ended.stderr


@pytest.mark.exhaustive
def test_residuals_and_queued_chunks_take_little_gpu_memory(python):
    ended = run_on_two_gpus(python, "memory.py")
    assert not ended.returncode and MARK not in ended.stderr, ended.stderr


@pytest.mark.exhaustive
@pytest.mark.parametrize("case", ["1:4", "2:4", "1:256", "2:256"])
def test_a_trainer_keeps_its_residuals_on_a_gpu_that_just_holds_the_stock_job(case, python, tmp_path):
    pytest.importorskip("triton")
    ended = run_on_gpus(2, python, "trainer_memory.py", tmp_path, case, timeout=580)  # in the interpreter
    assert not ended.returncode and MARK not in ended.stderr, ended.stderr


@pytest.mark.exhaustive
def test_residuals_of_three_machines_stay_on_gpus_with_room_and_change_no_bit(python):
    ended = run_on_gpus(3, python, "placement.py")
    assert not ended.returncode and MARK not in ended.stderr, ended.stderr


@pytest.mark.exhaustive
def test_offloaded_gossip_takes_little_gpu_memory_and_changes_no_bit(python):
    ended = run_on_two_gpus(python, "gossip_memory.py")
    assert not ended.returncode and MARK not in ended.stderr, ended.stderr


@pytest.mark.exhaustive
@pytest.mark.parametrize("machines", [2, 3])
def test_streamed_gossip_takes_little_gpu_memory_and_no_host_wait(python, machines):
    ended = run_on_gpus(machines, python, "stream.py")
    assert not ended.returncode and MARK not in ended.stderr, ended.stderr


@pytest.mark.exhaustive
@both_parts
def test_no_library_waits_for_the_device_while_messages_are_in_flight(in_ci, python, tmp_path):
    table = map(":".join, product(("ddp", "fsdp", "zero2", "zero3"), ("plain", "stream", "split")))
    cases = [
        case
        for case in table
        if (case in ("ddp:stream", "fsdp:split", "zero2:plain", "zero2:split", "zero3:stream")) == in_ci
    ]
    ended = run_on_gpus(4, python, "overlap.py", tmp_path, *cases)
    assert not ended.returncode and MARK not in ended.stderr, ended.stderr


@pytest.mark.exhaustive
def test_zero_3_takes_the_manuals_memory_and_split_no_more_than_the_stream(python, tmp_path):
    ended = run_on_gpus(4, python, "sharded_memory.py", tmp_path, "zero3:stream", "zero3:split")
    assert not ended.returncode and MARK not in ended.stderr, ended.stderr
    stream, split = map(float, re.findall(r"takes (\S+) bytes", ended.stdout))
    assert 26 <= stream <= 27 and split <= 1.05 * stream, (stream, split)


@pytest.mark.exhaustive
def test_unequal_nodes_train_after_the_script_has_bound_its_gpu(python, tmp_path):
    ended = run_on_gpus(3, python, "bound_device.py", tmp_path)
    assert not ended.returncode and MARK not in ended.stderr, ended.stderr


@pytest.mark.exhaustive
def test_fsdp_nodes_train_and_resume(python, tmp_path):
    ended = run_on_gpus(4, python, "fsdp_nodes.py", tmp_path)
    assert not ended.returncode and MARK not in ended.stderr, ended.stderr


@pytest.mark.exhaustive
@pytest.mark.parametrize("node_size", [1, 4])
def test_gossip_between_ddp_nodes_takes_the_manuals_memory(node_size, python, tmp_path):
    ended = run_on_gpus(2 * node_size, python, "nodes.py", tmp_path)
    assert not ended.returncode and MARK not in ended.stderr, ended.stderr


@pytest.mark.exhaustive
@needs_namespaces
@needs_sshd
@pytest.mark.parametrize(("route", "gpus"), [("", "0"), ("--tunnel", "0,1")])
def test_a_streams_traffic_inside_a_node_has_its_own_nccl_group(machines, route, gpus):
    train = TRAIN.replace("worker.py train", "worker.py stream_between_nodes")
    output = launch(
        machines, f"{route} --optim accumadam --averaging 'stream(8,3)' {train} --output_dir out", gpus
    )
    assert "hf-decentral: 2 workers " in output


@pytest.mark.ci_cells("answer-stream", "rescue-int4")
@pytest.mark.parametrize("case", ["answer-plain", "answer-stream", "rescue-int4", "rescue-stream"])
def test_a_read_is_answered_and_a_step_is_rescued_while_nccl_waits(case, python, tmp_path):
    ended = run_on_two_gpus(python, "waiting_nccl.py", tmp_path, *case.split("-"))
    assert not ended.returncode and MARK not in ended.stderr, ended.stderr


def test_nccl_connects_at_the_start_is_timed_on_a_ring_and_gets_every_message(python, tmp_path):
    ended = run_on_gpus(4, python, "waiting_nccl.py", tmp_path, "start")
    assert not ended.returncode and MARK not in ended.stderr, ended.stderr


@pytest.mark.exhaustive
@needs_namespaces
def test_between_distant_machines_no_method_queues_its_messages_in_nccl(python, tmp_path, capfd):
    command = [str(python), str(HERE / "waiting_nccl.py"), str(tmp_path), "send_far"]
    with NamespaceHosts(["1gbit"] * 2, latency=0.005) as hosts:
        run_workers(hosts, 1, command, VARIABLES | {"CUDA_VISIBLE_DEVICES": "0"})
    assert MARK not in capfd.readouterr().err


@pytest.mark.exhaustive
def test_gloo_sends_only_between_distant_machines_and_only_many_chunks_in_flight(python, tmp_path):
    ended = run_on_gpus(4, python, "waiting_nccl.py", tmp_path, "choose_routes")
    assert not ended.returncode and MARK not in ended.stderr, ended.stderr


@pytest.mark.exhaustive
def test_doctor_reports_on_one_shared_gpu_despite_an_error_and_a_hang(python, tmp_path):
    file = tmp_path / "report.json"
    ended = subprocess.run(
        [python, HERE / "doctor.py", "doctor", "--two-gpus", "--model", "gpt2-nano", "--json", file],
        env=os.environ | VARIABLES | {"CUDA_VISIBLE_DEVICES": "2", "DECENTRAL_ALGORITHM": "ignored"},
        capture_output=True,
        text=True,
        timeout=240,
    )
    block = ended.stdout
    assert ended.returncode == 1 and "12 of 14 runs passed" in block, block + ended.stderr
    assert block.startswith("```text\nhf-decentral ") and block.endswith("```\n")
    assert "1| RuntimeError: the planted cause" in block and "FAILED: no result within 1 s" in block
    assert "in train_with_faults" in block.partition("Last output of tunnel-lora_bf16-plain")[2]
    assert MARK not in file.read_text()
    runs = json.loads(file.read_text())["runs"]
    whole, resumed = (
        runs[name]["figures"] for name in ("direct-stopped-int4", "tunnel-stopped-int4+resumed")
    )
    assert (whole["steps"], resumed["steps"], resumed["checksum"]) == (12, 6, whole["checksum"])
    assert "nccl" in whole["backend"] and "staged_gloo" in resumed["backend"]
    assert whole["distance"] > 0 and whole["peak_mib"] > 1.2  # 16 bytes for each of 80,000 parameters


@pytest.mark.exhaustive
@needs_namespaces
def test_make_gpu_rehearses_each_part_and_writes_its_results(python, tmp_path):
    expected = {
        "uses": ["readme-accumadam", "accumadam-oracle"],
        "methods": ["direct-overflow-stock", "direct-overflow-gossip"],
        "speed": ["gpt2-auto-1gbit"],
        "loss": ["tokenize", "int4"],
    }
    only = "|".join(f"^{name}$" for names in expected.values() for name in names)
    ended = subprocess.run(
        [python, "-m", "benchmarks.gpu", "--small", "--only", only, "--output_dir", tmp_path],
        cwd=HERE.parents[1],
        env=os.environ | VARIABLES | {"CUDA_VISIBLE_DEVICES": "0"},
        capture_output=True,
        text=True,
        timeout=500,
    )
    assert not ended.returncode, ended.stdout + ended.stderr
    figures = {}
    for part, names in expected.items():
        runs = json.loads((tmp_path / f"{part}.json").read_text())["runs"]
        figures |= {run["name"]: run["figures"] for run in runs if run["status"] == "ok"}
        assert all(
            name in figures and f"| `{name}` |" in (tmp_path / f"{part}.md").read_text() for name in names
        )
    assert figures["int4"]["device"] == "Virtual GPU" and figures["gpt2-auto-1gbit"]["sent_mb"] > 0
    assert "Device: Virtual GPU." in (tmp_path / "uses/readme-accumadam.0.log").read_text()
    assert not [log for log in tmp_path.glob("*/*.log") if MARK in log.read_text()]


@pytest.mark.exhaustive
@needs_namespaces
@needs_sshd
def test_a_laptop_without_a_gpu_gets_the_adapter_of_two_rented_gpus(tmp_path, python):
    (tools := tmp_path / "tools").mkdir()
    for name in [*TOOLS, "ssh", "ssh-keygen", "rm"]:  # and no compiler
        (tools / name).symlink_to(shutil.which(name))
    (tools / "nvidia-smi").write_text(
        "#!/bin/sh\ncase $1 in *driver*) echo 580.65, 8.0;; *) echo 1, A100;; esac\n"
    )
    (tools / "nvidia-smi").chmod(0o755)
    with Machines(tmp_path, 3, "50mbit") as machines:
        home = machines.folders[0]
        save_base_model(home / "base")
        shutil.copy(HERE.parents[1] / "scripts/examples/lora.py", home)
        (home / "text.txt").write_text(" ".join(str(k * k % 13) for k in range(1024)))
        machines.rent_with_own_homes(CUDA_VISIBLE_DEVICES="0", PATH=str(tools))
        for host in (1, 2):
            (machines.home(host) / ".profile").write_text(f"PATH={tools}\n")
        flags = f"--setup --processes 0 --remote-python {python} --same-batch"
        script = "lora.py --train_file text.txt --model base --block_size 8 --max_steps 4"
        first = machines.launch_by_ssh(f"{flags} {script}", CUDA_VISIBLE_DEVICES=None)
        assert first.end() == 0 and MARK not in first.output, first.output
    assert first.output.count("1 x ") == 2 and first.output.count("Install gcc") == 2, first.output
    assert all(tensor.any() for tensor in load_file(home / "runs/lora/adapter_model.safetensors").values())


@pytest.mark.exhaustive
def test_auto_takes_only_gossip_that_fits_the_gpus(python):
    ended = run_on_two_gpus(python, "auto_topology.py")
    assert not ended.returncode and MARK not in ended.stderr, ended.stderr


def test_a_nan_ends_a_gossip_run_without_a_wait_in_any_step(python):
    ended = run_on_two_gpus(python, "nonfinite.py")
    assert ended.stdout.count("0 syncs; The gradient of worker") == 2, ended.stdout + ended.stderr
