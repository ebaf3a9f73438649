"""The benchmark of balancing compares the same training under all variants."""

import sys

import pytest

from hf_decentral.errors import SettingsError
from tests import processes
from tests.scripts.launches import ROOT
from tests.trainer import runs


def compare(rank, folder):
    runs.settings(folder)  # sets the launcher's variables
    sys.path.insert(0, str(ROOT / "benchmarks"))
    import benchmark_balance as script

    script.PartialState(cpu=True)
    small = {"steps": 4, "batch_size": 4, "block_size": 8, "n_embd": 8, "vocab_size": 300}
    for flag, value in (("speeds", "3,2,1"), ("change", "2=1"), ("fixed", 1.5), ("accumulation", -1)):
        with pytest.raises(SettingsError, match=str(value)):
            script.compare_variants(script.Arguments(**small, **{flag: value}))
    changing = script.Arguments(**small, speeds="1,3", change="1=1.5", row_seconds=1.0)
    assert [changing.get_row_seconds(rank, step) for step in range(4)] == [[3] * 4, [1, 1, 2, 2]][rank]
    half = script.Arguments(**small, speeds="1,3", fixed=0.5, row_seconds=1.0)
    assert [half.get_pass_seconds(0, 0, rows) for rows in (2, 4)] == [9, 12]
    variants = ["stock", "alone", "allreduce:1,3", "ring:1,3"]
    args = script.Arguments(**small, speeds="1,3", row_seconds=0.0, variants=variants, target_loss=10.0)
    return script.compare_variants(args)


@pytest.mark.exhaustive
@pytest.mark.processes
def test_variants_share_rows_and_end_at_the_stock_weights(tmp_path):
    slow, fast = processes.run(2, compare, str(tmp_path))
    assert slow == []
    assert [run["rows"] for run in fast] == [[4, 4], [8], [2, 6], [2, 6]]
    assert [run["weight_difference"] < 1e-6 for run in fast] == [True, True, True, False]
    assert all(run["changes"] == 0 and run["seconds_to_loss"] is not None for run in fast)
    assert fast[0]["ratio"] == 1
