"""What a run says before its first step: its workers, its optimizer, and the further steps that it needs."""

import pytest
from transformers import GPT2LMHeadModel, TrainerCallback

from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments
from hf_decentral.job.planner import ratio_table as table
from tests.features.elastic import hosts
from tests.features.report.loops import Loop, listen
from tests.processes import run
from tests.trainer import runs

pytestmark = pytest.mark.processes

# These replace the measured ratios, which may change.
RATIOS = (
    table.StepRatio(table.PRETRAINING, 2, 1, 1.1, ""),
    table.StepRatio(table.PRETRAINING, 4, 1, 1.6, ""),
    table.StepRatio(table.FINE_TUNING, 4, 0, 1.15, ""),
    table.StepRatio(table.OTHER_GOSSIP, 2, 0, 1.2, ""),
    table.StepRatio(table.STREAM, 2, 2, 1.4, ""),
    table.StepRatio(table.GRADIENTS, 1, 0, 1.5, table.ASSUMED),
    table.StepRatio(table.GRADIENTS, 1, 1, 1.0, ""),
)
RUNS = {
    "gpus": {"optim": "accumadam", "topology": "aer"},
    "fine-tune": {"optim": "accumadam", "topology": "aer"},
    "nodes": {"optim": "accumadam", "topology": "aer", "gossip_between": "nodes"},
    "auto": {"optim": "accumadam", "topology": "auto", "gossip_between": "gpus"},
    "stream": {"optim": "accumadam", "topology": "complete", "averaging": "stream(2, 1)"},
    "int4": {"optim": "sgd", "topology": "allreduce", "averaging": "int4"},
    "subbit": {"topology": "allreduce", "averaging": "subbit"},
}


class ReadBeforeFirstStep(TrainerCallback):
    def __init__(self, log):
        self.log = log

    def on_train_begin(self, *args, **kwargs):
        self.text = "\n".join(record.getMessage() for record in self.log.buffer)


def start_runs(rank, folder):
    table.STEP_RATIOS = RATIOS
    table.OTHER_OPTIMIZER_FACTOR = 2.0
    table.FURTHER_PERIODS = 0.0
    log = listen()
    said = {}
    for name, settings in RUNS.items():
        model = GPT2LMHeadModel.from_pretrained(folder) if name == "fine-tune" else runs.shallow_model()
        args = DecentralizedTrainingArguments(**runs.settings(folder, max_steps=1, hosts="2,2", **settings))
        reader = ReadBeforeFirstStep(log)
        DecentralizedTrainer(model, args, train_dataset=runs.Rows(), callbacks=[reader]).train()
        said[name] = reader.text
        log.buffer.clear()
    Loop(topology="ring", averaging="bf16").train(steps=2)
    said["loop"] = "\n".join(record.getMessage() for record in log.buffer)
    return said


@pytest.fixture(scope="module")
def said(tmp_path_factory):
    folder = tmp_path_factory.mktemp("model")
    runs.shallow_model().save_pretrained(folder)
    first, *others = run(4, start_runs, str(folder))
    assert not any("hf-decentral:" in text for texts in others for text in texts.values())
    return first


@pytest.mark.exhaustive
def test_many_further_steps_are_announced_and_marked_if_assumed(said):
    assert said["gpus"].endswith("expect about 1.6 times All-Reduce's steps for the same loss.")
    assert "expect at least 1.6 times" in said["auto"] and "expect about 1.4 times" in said["stream"]
    assert "1.5 times plain All-Reduce's steps for the same loss in subbit (an assumed" in said["subbit"]


def test_a_loop_of_unknown_length_is_told_once(said):
    warning = "expect about 2.2 times All-Reduce's steps for the same loss, unless the run is long ("
    assert said["loop"].count(warning) == 1


def start_elastic_run(rank, store, folder):
    table.STEP_RATIOS = RATIOS
    log = listen()
    runs.shallow_trainer(folder, topology="ring", optim="accumadam", max_steps=1).train()
    return "\n".join(record.getMessage() for record in log.buffer)


@pytest.mark.python313
def test_a_fault_tolerant_run_counts_all_machines(tmp_path):
    text = hosts.run(3, start_elastic_run, str(tmp_path))[0]
    assert "expect about 1.39 times" in text  # between the rows for two and four workers


def test_few_further_steps_are_not_announced(said):
    for name in ("fine-tune", "nodes", "int4"):
        assert "expect" not in said[name] and "incomplete" not in said[name], name


def test_workers_and_processes_are_told_apart(said):
    assert "hf-decentral: 2 workers of 2 processes on 2 machines gossip on aer.\n" in said["nodes"]
    assert "x gradient accumulation 1 x 4 processes)" in said["nodes"] and "4 workers" not in said["nodes"]


def test_the_lines_are_short_and_name_the_optimizer(said):
    for name, text in said.items():
        assert text.count("Optimizer: ") == 1, name
    for name in ("gpus", "nodes", "auto", "stream", "int4"):
        assert max(map(len, said[name].splitlines())) <= 120, name
    assert "\n  Optimizer: accumadam with the window accum=4.\n" in said["nodes"]
    assert "\n  Optimizer: SGD.\n" in said["int4"]
