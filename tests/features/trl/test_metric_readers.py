"""A script reads TRL's metrics as under stock DDP, and one line says what keeps them from being deferred."""

import importlib.util
import logging
import sys
from contextlib import nullcontext
from functools import cache, wraps
from unittest.mock import patch

import pytest
from transformers import TrainerCallback

from hf_decentral.utils import log
from tests import processes
from tests.cells import select_cases
from tests.features.balance.tiny_models import trl
from tests.features.trl.trainers import UNTESTED, call, make_trainer

pytestmark = [pytest.mark.processes, pytest.mark.exhaustive]
RARE_LOGS = {"max_steps": 3, "logging_steps": 10}


def note(trainer):
    """Record all that is deferred, as the script sees it now."""
    seen = {
        f"{mode} {name} {index}": value
        for mode, metrics in trainer._metrics.items()
        for name, values in metrics.items()
        for index, value in enumerate(values)
        if name != "step_time"
    }
    trainer.seen.append(seen | {"tokens": trainer._total_train_tokens})


def read_in_callback(*events, **declared):
    def prepare(trainer):
        methods = dict.fromkeys(events, lambda *_, **__: note(trainer))
        trainer.add_callback(type("Reader", (TrainerCallback,), methods | declared | {"decides_alike": True}))

    return prepare


def stop_at_tokens(trainer):
    class Budget(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_training_stop |= trainer._total_train_tokens >= 100

    trainer.add_callback(Budget)


def read_in_override(name, **declared):
    def prepare(trainer):
        def method(self, *args, **kwargs):
            result = getattr(super(subclass, self), name)(*args, **kwargs)
            if not declared:
                note(trainer)
            return result

        subclass = type("Own", (type(trainer),), {name: method} | declared)
        trainer.__class__ = subclass

    return prepare


def read_in_compute_metrics(trainer):
    trainer.compute_metrics = lambda *_, **__: note(trainer) or {}


def read_in_collator(trainer):
    collate = trainer.data_collator
    trainer.data_collator = lambda rows: (trainer.model.training and note(trainer)) or collate(rows)


def read_in_model(trainer):
    trainer.model.get_input_embeddings().register_forward_hook(lambda *_: note(trainer))


def read_after_own_pass(trainer):
    trainer.compute_loss(trainer.model, trainer.data_collator([trainer.train_dataset[0]]))
    note(trainer)


class ReadsAfterItsLoop:
    def evaluation_loop(self, *args, **kwargs):
        output = super().evaluation_loop(*args, **kwargs)
        note(self)
        return output


@cache
def copy_dpo_trainer():
    """Return the class from a copy of its module, as Unsloth makes one."""
    source = sys.modules[trl.DPOTrainer.__module__].__file__
    spec = importlib.util.spec_from_file_location("trl.trainer.copied", source)
    sys.modules[spec.name] = module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module.DPOTrainer


read_after_step = read_in_callback("on_step_end")
STEP_EVENTS = "on_step_begin", "on_pre_optimizer_step", "on_step_end", "on_epoch_end", "on_save"
FREE_EVENTS = "on_train_begin", "on_log", "on_evaluate", "on_train_end"
SAVES = {"save_strategy": "steps", "save_steps": 2}
EVALUATES = {"eval_strategy": "steps", "eval_steps": 2}
# The trainer, its reader and options; then the exchanges of the metrics in training, and words of the line.
CASES = {
    "no reader": ("DPO", None, {}, 0, None),
    "token budget": ("SFT", stop_at_tokens, {"max_steps": 12}, None, "Budget.on_step_end()"),
    "after an exchange": ("DPO", read_in_callback(*FREE_EVENTS), EVALUATES, None, None),
    "steps": ("DPO", read_in_callback(*STEP_EVENTS), SAVES, None, "once a step"),
    "steps, one rank": ("DPO", read_after_step, {"ranks": [1]}, 3, "Reader.on_step_end()"),
    "steps, balanced": ("DPO", read_after_step, {"balance": "7,1"}, 3, "once a step"),
    "steps, one host": ("DPO", read_after_step, {"hosts": "1"}, 3, None),
    "steps, GRPO": ("GRPO", read_after_step, {}, None, "once a step"),
    "passes, one rank, plain": (
        "DPO",
        read_in_callback("on_substep_end"),
        {"ranks": [0], "averaging": "plain"},
        6,
        "once a micro-batch",
    ),
    "batches": ("DPO", read_in_callback("on_prediction_step"), {"ranks": [1]}, 0, "on_prediction_step()"),
    "training_step": ("DPO", read_in_override("training_step"), {}, 6, "Own.training_step()"),
    "prediction_step": ("DPO", read_in_override("prediction_step"), {}, 0, "Own.prediction_step()"),
    "declared": ("DPO", read_in_override("training_step", reads_trl_metrics=False), {}, 0, None),
    "checkpoint": ("SFT", read_in_override("store_flos"), SAVES, 3, "Own.store_flos()"),
    "loss, one rank": ("DPO", read_in_override("_compute_loss"), {"ranks": [1]}, 0, "Own._compute_loss()"),
    "compute_metrics": ("Reward", read_in_compute_metrics, {}, 0, None),
    "compute_metrics, one rank": (
        "Reward",
        read_in_compute_metrics,
        {"ranks": [0], "predicts": True},
        0,
        "compute_metrics",
    ),
    "collator": ("SFT", read_in_collator, {}, 3, "data_collator"),
    "own pass": ("Reward", read_after_own_pass, {}, 0, None),
    "version": ("DPO", None, UNTESTED, 0, "TRL 9.0.0"),
    "copy": ("DPO", None, {"is_copy": True}, 0, "Unsloth"),
}
OTHERS = {
    "unseen": ("SFT", read_in_model, {"ranks": [1], "logging_steps": 1}),
    "own loop": ("DPO", None, EVALUATES | {"mixin": ReadsAfterItsLoop}),
    "version, balanced": ("DPO", None, UNTESTED | {"balance": "7,1"}),
    "passes, balanced": ("DPO", read_in_override("floating_point_ops"), {"balance": "7,1", "ranks": [1]}),
}


tokenized, stock_runs = {}, {}


def tokenize_once(name):
    """Return a context in which this trainer reuses its tokenized data, which no case's options change."""
    if not (stock := getattr(kind := getattr(trl, f"{name}Trainer"), "_prepare_dataset", None)):
        return nullcontext()

    @wraps(stock)
    def prepare(trainer, dataset, *args, **kwargs):
        if (key := (kind, len(dataset))) not in tokenized:
            tokenized[key] = stock(trainer, dataset, *args, **kwargs)
        return tokenized[key]

    return patch.object(kind, "_prepare_dataset", prepare)


def observe(rank, folder, name, prepare, balance, ranks=(0, 1), is_copy=False, predicts=False, **options):
    with (
        patch.object(trl, "DPOTrainer", copy_dpo_trainer() if is_copy else trl.DPOTrainer),
        tokenize_once(name),
    ):
        trainer = make_trainer(folder, name, balance, **RARE_LOGS | options)
    trainer.seen = []
    if prepare and rank in ranks:
        prepare(trainer)
    flushes = []
    if metrics := getattr(trainer, "_deferred_metrics", None):
        flush = metrics.flush

        def count_and_flush():
            # The exchange at the run's end is not counted.
            flushes.append(bool(metrics._passes) and not trainer.control.should_training_stop)
            flush()

        metrics.flush = count_and_flush
    log.warn_once.cache_clear()
    with patch.object(logging.Logger, "warning") as warn:
        trainer.train()
        note(trainer)
        exchanges = sum(flushes)
        trainer.predict(trainer.eval_dataset) if predicts else trainer.evaluate()
        note(trainer)
    texts = (" ".join(map(str, given.args)) for given in warn.call_args_list)
    lines = [text for text in texts if "TRL" in text]
    return {"seen": trainer.seen, "steps": trainer.state.global_step, "exchanges": exchanges, "lines": lines}


def compare(rank, folder, case):
    name, prepare, options = (CASES | OTHERS)[case][:3]
    options = dict(options)
    balance, version = options.pop("balance", "equal"), options.pop("versions", [trl.__version__] * 2)[rank]
    stock_options = {option: value for option, value in options.items() if option != "hosts"}
    if (key := (name, prepare, repr(stock_options))) not in stock_runs:
        stock_runs[key] = observe(rank, folder, name, prepare, None, **stock_options)
    with patch.object(sys.modules["trl"], "__version__", version):
        return stock_runs[key], observe(rank, folder, name, prepare, balance, **options)


def evaluate_alone(rank, folder):
    """Run an own evaluation loop, which gathers nothing, on the first worker only."""

    class Counts:
        def evaluation_loop(self, loader, *_, **__):
            return len(loader.dataset)

    trainer = make_trainer(folder, "SFT", "equal", mixin=Counts, averaging="plain")
    return rank or trainer.evaluation_loop(trainer.get_eval_dataloader())


# Each kind of reader once. The others repeat one on a single rank, or with another trainer or setting.
IN_CI = [case for case in CASES if "," not in case or case == "steps, one rank"]


@pytest.fixture(scope="module")
def results(request, tmp_path_factory):
    folder = str(tmp_path_factory.mktemp("readers"))
    cases = {case: (compare, folder, case) for case in CASES | OTHERS}
    return processes.run_cases(2, call, select_cases(request, cases) | {"alone": (evaluate_alone, folder)})


def approximate(readings):
    return [pytest.approx(seen, rel=1e-4, abs=1e-5) for seen in readings]


@pytest.mark.parametrize("case", [*CASES, "own loop"])
def test_a_script_reads_the_values_of_ddp(results, case):
    for stock, ours in results[case]:
        assert ours["steps"] == stock["steps"] < 12
        assert ours["seen"] == approximate(stock["seen"])


@pytest.mark.parametrize("case", [case for case, row in CASES.items() if row[3] is not None])
def test_metrics_are_exchanged_only_as_often_as_they_can_be_read(results, case):
    assert [ours["exchanges"] for _, ours in results[case]] == [CASES[case][3]] * 2


@pytest.mark.parametrize("case", CASES)
def test_the_first_worker_names_the_cause_once(results, case):
    (_, first), (_, second) = results[case]
    words = CASES[case][4]
    assert [words in line for line in first["lines"]] == [True] * bool(words)
    assert not second["lines"]


def test_no_exchange_is_added_to_an_evaluation_that_has_none(results):
    assert results["alone"] == [13, 1]


def test_an_unforeseen_reader_is_told_and_is_right_after_the_next_exchange(results):
    stock, ours = results["unseen"][1]
    assert ["lacked the latest" in line for line in ours["lines"]] == [True]
    assert ours["seen"][1] != stock["seen"][1]
    assert ours["seen"][2:] == approximate(stock["seen"][2:])


@pytest.mark.parametrize(
    ("case", "cause"), [("version, balanced", "TRL 9.0.0"), ("passes, balanced", "Own.floating_point_ops()")]
)
def test_equal_shares_are_explained_by_their_cause(results, case, cause):
    lines = [line for line in results[case][0][1]["lines"] if "balanc" in line]
    assert [cause in line for line in lines] == [True]
    for stock, ours in results[case]:
        assert ours["seen"] == approximate(stock["seen"])
