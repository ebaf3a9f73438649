"""Every cell of the manual's matrix, and every row of the table behind it, in a real run of two steps."""

import gc
import os
from contextlib import ExitStack
from functools import cache
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from accelerate import Accelerator, FullyShardedDataParallelPlugin, ParallelismConfig, PartialState
from accelerate.state import AcceleratorState, GradientState
from accelerate.utils import DistributedDataParallelKwargs, DynamoBackend
from torch import nn
from torch.distributed.tensor import DTensor
from torch.utils.data import ChainDataset, DataLoader

from hf_decentral import DecentralizedError, DecentralizedPlugin, topology
from hf_decentral.features.balance import plugin as balance
from hf_decentral.features.balance.device import uses_cuda_graphs
from hf_decentral.features.elastic.lighthouse import serve_lighthouse
from hf_decentral.features.report import finish_reports
from hf_decentral.job.checkpoint.launcher_files import RescueFolder
from hf_decentral.script_patches.flags import DecentralFlagExtractor
from hf_decentral.script_patches.patches import ScriptPatches
from hf_decentral.trainer import DecentralizedTrainer, DecentralizedTrainingArguments
from hf_decentral.utils.combinations import (
    BALANCE,
    BETWEEN_GPUS,
    BETWEEN_NODES,
    ELASTIC,
    FALLS_BACK,
    FSDP2,
    GOSSIP,
    NOT_STOCK,
    REFUSED,
    SAME_BATCH,
    SAVE_ON_LOSS,
    ZERO,
)
from hf_decentral.utils.launched import FOLDER_VARIABLE
from hf_decentral.utils.patching import Overlay
from tests.features.balance.fallbacks import record_fallback_warnings
from tests.features.sharded.backends.behaviours import EXCEPTIONS
from tests.matrix import CELLS, DDP, LOOP, PAGE, TRAINER, UNMODIFIED, find_conflict, update_tables
from tests.processes import run_cases
from tests.sharding import take_processors_for_accelerators
from tests.skips import needs_older_python
from tests.trainer.runs import settings
from tests.versions import needs_fsdp_on_cpus

BATCH, GPU = 4, torch.device("cuda")
INPUTS = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))
DATA = [{"x": x, "labels": x.argmax()} for x in INPUTS]


class Net(nn.Module):
    """Records what it sees of the run."""

    save_alone = None

    def __init__(self):
        super().__init__()
        self.weight, self.rows, self.status = nn.Parameter(torch.zeros(4, 4)), 0, None

    def forward(self, x, labels):
        self.rows += len(x)
        self.status, self.last_weight = read_save_status(), self.weight.tolist()
        return {"loss": nn.functional.cross_entropy(x @ self.weight, labels)}


def read_save_status():
    return (folder := RescueFolder.find()) and folder.read_statuses().get(os.getpid())


def run_trainer(net, folder, mesh, methods=None, trial=None, gpus=0, **flags):
    flags |= {"fsdp": True, "parallelism_config": mesh} if mesh else {}
    quick = {"max_steps": 2, "per_device_train_batch_size": BATCH, "optim": "sgd", "max_grad_norm": 0}
    args = DecentralizedTrainingArguments(**settings(folder, **quick, **flags))
    args._n_gpu = gpus
    if mesh:
        take_processors_for_accelerators()
    kind = type("Own", (DecentralizedTrainer,), methods or {})
    trainer = kind(net, args, train_dataset=DATA)
    if handler := trainer.plugin.elastic:
        net.register_forward_hook(lambda *_: setattr(net, "save_alone", handler.save_on_lost_majority))
    trainer.train(trial=trial)


def make_accelerator(mesh, **options):
    if mesh:
        take_processors_for_accelerators()
        options |= {"fsdp_plugin": FullyShardedDataParallelPlugin(fsdp_version=2), "parallelism_config": mesh}
    return Accelerator(cpu=not mesh, **options)


def run_loop(net, folder, mesh, graph=None, before=None, after=None, data=DATA, **options):
    accelerator = make_accelerator(mesh, **options)
    if before:
        before(accelerator)
    plugin = DecentralizedPlugin(graph).attach(accelerator)
    model, optimizer = accelerator.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1))
    if after:
        after(accelerator)
    for _, batches in plugin.batches(plugin.balance(plugin.shard(DataLoader(data, BATCH))), 2):
        for batch in batches:
            accelerator.backward(model(**batch)["loss"])
        optimizer.step()
    if RescueFolder.find():
        accelerator.save_state(f"{folder}/saved")


def run_unmodified_loop(net, folder, mesh):
    accelerator, optimizer = make_accelerator(mesh), torch.optim.SGD(net.parameters(), lr=0.1)
    model, optimizer, loader = accelerator.prepare(
        net, optimizer, DataLoader(DATA[: 8 * dist.get_world_size()], BATCH)
    )
    for batch in loader:
        accelerator.backward(model(**batch)["loss"])
        optimizer.step()
    if RescueFolder.find():
        accelerator.save_state(f"{folder}/saved")


def run_ddp_script(net, folder, mesh):
    model, optimizer = nn.parallel.DistributedDataParallel(net), torch.optim.SGD(net.parameters(), lr=0.1)
    for batch in DataLoader(DATA[:8], BATCH):
        model(**batch)["loss"].backward()
        optimizer.step()


def with_ddp(**options):
    return {"kwargs_handlers": [DistributedDataParallelKwargs(**options)]}


def claim_another_device(accelerator):
    PartialState._shared_state["device"] = accelerator.state.device = torch.device("xpu")


def claim_cuda_graphs(accelerator):
    """Choose that backend after ``prepare``, and let the check take this CPU for a GPU."""
    accelerator.state.dynamo_plugin.backend = DynamoBackend.CUDAGRAPHS
    balance.uses_cuda_graphs = lambda own, models: uses_cuda_graphs(Overlay(own, device=GPU), models)


SCRIPTS = {TRAINER: run_trainer, LOOP: run_loop, UNMODIFIED: run_unmodified_loop, DDP: run_ddp_script}
OWN_LOADER = {"get_train_dataloader": lambda _: DataLoader(DATA * 2)}
NODES = {"GOSSIP_BETWEEN": "nodes"}
# The rows that no cell reaches: a front end and features, then settings in capitals and the script's options.
OTHER_ROWS = {
    (ELASTIC, "streamed data"): ((LOOP,), {"SLOTS": "2", "data": ChainDataset([])}),
    (ELASTIC, "a training loader with other data"): ((TRAINER,), {"methods": OWN_LOADER}),
    (ELASTIC, "a hyperparameter search"): ((TRAINER,), {"trial": {}}),
    (ELASTIC, "--load_best_model_at_end"): ((TRAINER,), {"load_best_model_at_end": True}),
    (ELASTIC, "--auto_find_batch_size"): ((TRAINER,), {"auto_find_batch_size": True}),
    (ELASTIC, "--ignore_data_skip"): ((TRAINER,), {"ignore_data_skip": True}),
    (ELASTIC, "a Topology object"): ((LOOP, GOSSIP), {"graph": topology.build("ring", 2)}),
    (ELASTIC, "a changing topology"): ((LOOP, GOSSIP), {"TOPOLOGY": "then(ring, 1, allreduce)"}),
    (ELASTIC, "a topology of fixed size"): ((LOOP, GOSSIP), {"TOPOLOGY": "hypercube", "SLOTS": "4"}),
    (ELASTIC, "push-sum or above(...)"): ((LOOP, GOSSIP), {"TOPOLOGY": "above(0.1, ring)", "SLOTS": "2"}),
    (ELASTIC, "other kinds of gossip"): ((LOOP, GOSSIP), {"AVERAGING": "int4"}),
    (GOSSIP, "AdaLoRA"): ((TRAINER,), {"has_adalora": True}),
    (GOSSIP, "look_ahead"): ((LOOP,), {"LOOK_AHEAD": "0.5"}),
    (GOSSIP, "--auto_find_batch_size"): ((TRAINER,), {"auto_find_batch_size": True}),
    (GOSSIP, "DataParallel"): ((TRAINER,), {"gpus": 2}),
    (GOSSIP, "join_uneven_inputs()"): ((LOOP,), {"after": lambda own: own.join_uneven_inputs([])}),
    (FSDP2, "a changing topology"): ((LOOP, GOSSIP), {"TOPOLOGY": "then(ring, 1, allreduce)"}),
    (FSDP2, "All-Reduce in bf16"): ((LOOP,), {"AVERAGING": "bf16"}),
    (NOT_STOCK, "sharding across all processes"): ((LOOP, FSDP2), {"replicas": 1, "tp_size": 2}),
    (NOT_STOCK, "distributed_config"): ((TRAINER,), {"is_distributed": True}),
    (NOT_STOCK, "other devices"): ((LOOP,), {"before": claim_another_device}),
    (BETWEEN_NODES, ELASTIC): ((LOOP, GOSSIP, ELASTIC), NODES),
    (BETWEEN_NODES, "a switch to All-Reduce"): (
        (LOOP, GOSSIP),
        NODES | {"TOPOLOGY": "then(ring, 1, allreduce)"},
    ),
    (BETWEEN_NODES, "a cluster file"): (
        (LOOP, GOSSIP),
        NODES | {"TOPOLOGY": "auto", "WRITE_CLUSTER": "cluster.json"},
    ),
    (BETWEEN_NODES, "averaging rules by name"): ((LOOP, GOSSIP), NODES | {"AVERAGING": "plain; weight: own"}),
    (BETWEEN_GPUS, "sharding"): ((LOOP, GOSSIP, FSDP2), {"GOSSIP_BETWEEN": "gpus"}),
    (SAME_BATCH, "a step of one indivisible micro-batch"): ((TRAINER,), {"BALANCE_LOSS": "other"}),
    (BALANCE, "write_cluster"): ((LOOP, GOSSIP), {"TOPOLOGY": "auto", "WRITE_CLUSTER": "cluster.json"}),
    (BALANCE, "--auto_find_batch_size"): ((TRAINER,), {"auto_find_batch_size": True}),
    (BALANCE, "static_graph"): ((LOOP,), with_ddp(static_graph=True)),
    (BALANCE, "CUDA graphs"): ((LOOP,), {"after": claim_cuda_graphs}),
    (SAVE_ON_LOSS, "other sharding than FSDP2 in a machine"): (
        (TRAINER, FSDP2),
        {"replicas": 1, "AVERAGING": "plain"},
    ),
}
CASES = {", ".join((cell[0], *sorted(cell[1:]))): (cell, {}, find_conflict(cell)) for cell in CELLS} | {
    " with ".join(row): ((*cell, row[0]), options, row) for row, (cell, options) in OTHER_ROWS.items()
}


@cache
def patch_as_the_launcher_does():
    return ScriptPatches(DecentralFlagExtractor({}, [])), record_fallback_warnings()


def choose_settings(cell, stack):
    chosen = {"TOPOLOGY": "ring"} if GOSSIP in cell else {"TOPOLOGY": "allreduce", "AVERAGING": "int8"}
    if BALANCE in cell:
        chosen |= {"BALANCE": "3,1", "BALANCE_LOSS": "mean_over_labels"}
    if SAME_BATCH in cell:
        chosen |= {"SAME_BATCH": "true", "BALANCE_LOSS": "mean_over_labels"}
    if ELASTIC in cell:
        address = [dist.get_rank() or stack.enter_context(serve_lighthouse("127.0.0.1:0", 60))]
        dist.broadcast_object_list(address)
        chosen |= {"LIGHTHOUSE": address[0], "SLOT": "0", "SLOTS": "1"}
    return chosen


def visit(rank, name, folder):
    cell, options, _ = CASES[name]
    patches, take_warnings = patch_as_the_launcher_does()
    patches._ddp_patches._run = None  # each case stands for a new script
    AcceleratorState._reset_state(reset_partial_state=True)
    GradientState._reset_state()
    gc.freeze()  # or the collection after each case would take longer than the case
    settings(folder)
    net, replicas = Net(), options.pop("replicas", 2)
    net.is_distributed_loading_by_transformers = options.pop("is_distributed", False)
    if options.pop("has_adalora", False):
        net.peft_config = {"default": SimpleNamespace(peft_type="ADALORA", inference_mode=False)}
    tp_size = options.pop("tp_size", 1)
    mesh = FSDP2 in cell and ParallelismConfig(replicas, 4 // replicas // tp_size, tp_size)
    if SAVE_ON_LOSS in cell and ELASTIC not in cell:
        machine = rank // 2 if mesh else 0
        os.environ.update({FOLDER_VARIABLE: f"{folder}/{machine}", "GROUP_RANK": str(machine)})
        RescueFolder(os.environ[FOLDER_VARIABLE]).path.mkdir(parents=True, exist_ok=True)
    with ExitStack() as stack:
        chosen = choose_settings(cell, stack) | {k: options.pop(k) for k in list(options) if k.isupper()}
        os.environ.update({f"DECENTRAL_{key}": value for key, value in chosen.items()})
        try:
            SCRIPTS[cell[0]](net, folder, mesh, **options)
        except DecentralizedError as error:
            return error
        finish_reports()
    is_sharded = isinstance(net.weight, DTensor)
    return {
        "has_trained": bool((net.weight.to_local() if is_sharded else net.weight).any()),
        "is_sharded": is_sharded,
        "saves_alone": callable(net.save_alone),
        "last_weight": net.last_weight,
        "rows": net.rows,
        "warnings": take_warnings(),
        "status": net.status or read_save_status(),
    }


def mark_if_elastic(name):
    cell = CASES[name][0]
    return pytest.param(name, marks=pytest.mark.python313) if ELASTIC in cell else name


@pytest.fixture(scope="module")
def outcomes(request, tmp_path_factory):
    """Return what each rank saw in each case. FSDP2 needs four processes, and all else two."""
    tests = [test for test in request.session.items if test.path == request.path]
    readers = [test for test in tests if "outcomes" in test.fixturenames and not needs_older_python(test)]
    selected = [test.callspec.params["name"] for test in readers]
    found = {}
    for processes in (2, 4):
        names = [name for name in selected if (FSDP2 in CASES[name][0]) == (processes == 4)]
        cases = {name: (name, str(tmp_path_factory.mktemp("case"))) for name in names}
        found |= run_cases(processes, visit, cases)
    return found


@pytest.mark.processes
@needs_fsdp_on_cpus
@pytest.mark.parametrize("name", [mark_if_elastic(name) for name in CASES])
def test_a_run_does_what_the_table_says(outcomes, name):
    cell, _, row = CASES[name]
    if row and row[0] in REFUSED:
        conflict = REFUSED[row[0]][row[1]]
        for error in outcomes[name]:
            assert type(error) is conflict.error and conflict.reason[1:] in str(error), error
        return
    first, reason = outcomes[name][0], row and FALLS_BACK[row[0]][row[1]]
    assert isinstance(first, dict), first
    assert first["has_trained"] and first["is_sharded"] == (FSDP2 in cell)
    has_own_weights = first["last_weight"] != outcomes[name][-1]["last_weight"]
    assert has_own_weights == (GOSSIP in cell and ELASTIC not in cell)  # the elastic runs have one host
    if BALANCE in cell:
        assert first["rows"] == (8 if reason else 12)
        assert [reason in warning for warning in first["warnings"]] == [True] * bool(reason)
    if SAME_BATCH in cell:
        assert first["rows"] == BATCH  # half of each of two steps
    if SAVE_ON_LOSS in cell and DDP in cell:
        assert first["status"] is None  # its checkpoints are its own
    elif SAVE_ON_LOSS in cell and ELASTIC in cell:  # tests/features/elastic takes the majority away
        assert first["saves_alone"]
    elif SAVE_ON_LOSS in cell:  # tests/launch kills machines
        assert first["status"].is_ready == (not reason)
        assert not reason or first["status"].problem == reason


def test_every_row_has_a_case():
    rows = {(feature, other) for feature, others in (REFUSED | FALLS_BACK).items() for other in others}
    # The tests of DeepSpeed and of the backends reach the other rows.
    elsewhere = {*EXCEPTIONS.values(), *((ZERO, other) for other in REFUSED[ZERO])}
    elsewhere.add(
        (FSDP2, "an unsharded optimizer's checkpoint")
    )  # in tests/features/sharded/fsdp/test_nodes.py
    assert {row for *_, row in CASES.values() if row} | elsewhere == rows


def test_the_manual_has_the_tables_of_the_code():
    page = PAGE.read_text("utf-8")
    assert page == update_tables(page), "run python -m tests.matrix"
