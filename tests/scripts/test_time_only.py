"""The translation script with --time_only, on two machines of two workers."""

import json

import pytest

from hf_decentral.tools.experiments.report import load_comparison
from tests.scripts.launches import ROOT, begin, lines, summary_of, torchrun

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]


def test_it_times_steps_and_counts_bytes_between_machines_and_does_nothing_else(tmp_path):
    output, scripts = tmp_path / "out", ROOT / "scripts"
    command = [
        *torchrun(4), str(scripts / "finetune_translation.py"), f"--output_dir={output}",
        f"--recipe={scripts / 'recipes' / 'transformer_base_times.yaml'}", "--topology=allreduce",
        "--size=tiny", "--vocabulary_size=600", "--max_samples=29", "--max_tokens=300", "--max_steps=6",
    ]  # fmt: skip
    summary = summary_of(begin(command, output, DECENTRAL_HOSTS="2,2"), output)
    assert {path.name for path in output.iterdir()} == {"metrics.jsonl", "summary.json"}
    assert (summary["devices"], summary["machines"], summary["steps"]) == (["CPU"], 1, 6)
    # In DDP's ring, every second worker sends to the other machine.
    assert all(0 < line["network_bytes"] == line["sent_bytes"] / 2 for line in (summary, *lines(output)))
    (result,) = json.loads(json.dumps(load_comparison([output]).as_dict()))["methods"]
    intervals = sorted(result["interval_milliseconds"])
    assert len(intervals) == 5 and result["milliseconds"] == pytest.approx(intervals[2])
