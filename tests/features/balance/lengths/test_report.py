"""On a clock that only passes advance, the reported speeds ignore the lengths."""

from functools import partial
from types import SimpleNamespace

import pytest
import torch

from hf_decentral.features.balance import reader
from hf_decentral.features.report.final_report import format_report
from hf_decentral.features.report.summary import RunSummary, compute_run_metrics
from hf_decentral.sync.handlers.tally import TokenTotals, TrainingTotals
from tests import processes
from tests.features.balance.cases import Clock
from tests.features.balance.fallbacks import record_fallback_warnings
from tests.features.balance.lengths.scripts import Script, build, make_texts, pad_texts, train

SHARED = {"topology": "allreduce", "same_batch": True, "balance": "speed", "hosts": "1,1"}
IN_ORDER = {"max_steps": 20, "train_sampling_strategy": "sequential"}
TEXTS = partial(make_texts, 160)
MODEL = partial(build, "LlamaForCausalLM", num_hidden_layers=0)  # only the tokens move the clock


def sort_each_step():
    """Return data whose long samples would all go to the second worker."""
    texts = TEXTS()
    return [x for k in range(0, 160, 8) for x in sorted(texts[k : k + 8], key=lambda x: len(x["input_ids"]))]


def advance(seconds):
    Clock.now += seconds


def load_slowly():
    pad = pad_texts()
    return lambda samples: advance(500) or pad(samples)


def crop_by_rank():
    pad = pad_texts()
    return lambda samples: pad(
        [{"input_ids": x["input_ids"][torch.distributed.get_rank() :]} for x in samples]
    )


def check_speeds(rank, folder):
    Clock.install()
    reader.time = SimpleNamespace(monotonic=lambda: Clock.now)
    take_warnings = record_fallback_warnings("not by tokens", with_notices=True)

    def run(data=TEXTS, collator=pad_texts, slowdown=1, **settings):
        trainer = Script(MODEL, data, collator, IN_ORDER).make_trainer(folder, SHARED | settings)
        return train(trainer, on_pass=lambda tokens: advance(slowdown**rank * (tokens + 32)))

    for balance in "speed", "equal":
        metrics = run(sort_each_step, balance=balance)["metrics"]
        assert rank or metrics["sync_slowest_factor"] == pytest.approx(1, abs=0.01)
    metrics = run(slowdown=3)["metrics"]
    assert rank or metrics["sync_slowest_factor"] == pytest.approx(3, abs=0.01)
    assert rank or metrics["sync_share_0"] == pytest.approx(0.78, abs=0.06)
    assert run(lambda: [{"input_ids": [1, 2, 3]}] * 160)["shapes"] == [(2, 3)] * 40
    assert not take_warnings()
    for collator, reason in (load_slowly, "loading all samples"), (crop_by_rank, "different lengths"):
        assert len(run(collator=collator)["logs"]) == 20
        assert rank or reason in take_warnings()[0]


@pytest.mark.exhaustive
@pytest.mark.processes
def test_speeds_are_learned_in_tokens_and_a_harmful_sharing_ends(tmp_path):
    processes.run(2, check_speeds, str(tmp_path))


def test_the_report_gives_the_padding_that_was_saved():
    for tokens, words in (TokenTotals(900, 675), "saved 25% of the padded tokens"), (TokenTotals(), ""):
        run = RunSummary("worker", [[TrainingTotals(11, 10.0)]], {}, {}, saved_padding=tokens.saved_share)
        text = format_report(run, compute_run_metrics(run))
        assert words in text and ("padding" in text) == bool(words)
