"""With equal samples on all nodes, gossip ends with the weights of the stock job."""

from importlib.util import find_spec
from itertools import combinations, product

import pytest

from tests.cells import both_parts
from tests.twins import runs
from tests.twins.models import MODELS
from tests.twins.table import HABITS, IS_IN_CI, JOBS
from tests.versions import needs_fsdp_on_cpus


@pytest.mark.ci_cells("ddp-ci", "fsdp2-ci", "zero3-ci")
@pytest.mark.processes
@needs_fsdp_on_cpus
@both_parts
@pytest.mark.parametrize("library", runs.LIBRARIES)
def test_gossip_ends_with_the_weights_of_the_stock_job(library, in_ci, tmp_path, subtests):
    if library in runs.ZERO_STAGES and not find_spec("deepspeed"):
        pytest.skip("needs the extra deepspeed")
    jobs = [job for job in JOBS if job.library == library and IS_IN_CI[job] == in_ci]
    # One test for each launch, since every lane of xdist would repeat a shared fixture.
    results = runs.run_on_nodes({job: (runs.train_twins, tmp_path, job) for job in jobs})
    for job in jobs:
        with subtests.test(str(job)):
            for ours, stock in results[job]:
                runs.zero.assert_close(ours, stock, 1e-6)


def test_the_table_covers_all_pairs():
    habits = (*HABITS, "other optimizer")
    wanted = {*product(runs.LIBRARIES, MODELS), *product((*runs.LIBRARIES, *MODELS), habits)}
    wanted |= set(combinations(habits, 2))
    # A job checkpoints in one way, and only FSDP has the launch file's.
    wanted -= set(combinations(("checkpointing", "reentrant", "fsdp-checkpointing"), 2))
    wanted -= set(product(("ddp", *runs.ZERO_STAGES), ["fsdp-checkpointing"]))
    for job in JOBS:
        assert set(job.habits) <= set(HABITS)
        traits = [job.library, job.model, *job.habits] + ["other optimizer"] * (
            job.optimizer != "adamw_torch"
        )
        wanted -= set(product(traits, traits))
    assert not wanted


def test_ci_runs_each_library_model_and_habit():
    covered = {trait for job in JOBS if IS_IN_CI[job] for trait in (job.library, job.model, *job.habits)}
    assert covered == {*runs.LIBRARIES, *MODELS, *HABITS}
