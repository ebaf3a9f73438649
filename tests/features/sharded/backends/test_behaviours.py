"""Under every library, a node behaves as an unsharded worker, or as the table of combinations says."""

import pytest

from hf_decentral.utils.combinations import FALLS_BACK
from tests.features.sharded.backends import jobs
from tests.features.sharded.backends.behaviours import BEHAVIOURS, EXCEPTIONS, run_behaviours
from tests.features.sharded.deepspeed import runs
from tests.processes import run
from tests.versions import needs_fsdp_on_cpus

pytestmark = [pytest.mark.processes, pytest.mark.exhaustive]
NAMES = "DDP", "ZeRO-2", "ZeRO-3", "FSDP1", "FSDP2"
LIBRARIES = [pytest.param(name, marks=[needs_fsdp_on_cpus] if "FSDP" in name else []) for name in NAMES]


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    root = tmp_path_factory.mktemp("behaviours")
    runs.write_model(root / "model")
    options = {"library": jobs.UNSHARDED, "nodes": 3, **runs.SAVES}
    run(3, runs.call_case, root / "three workers", jobs.train, options)
    return root


@pytest.fixture(scope="module")
def unsharded(root):
    results = run_behaviours(root, jobs.UNSHARDED, node_size=1)
    expected = {name: results[f"{jobs.UNSHARDED} {name}"][0][0] for name in BEHAVIOURS}
    assert not expected["machine failure"].any()
    return expected


@pytest.mark.parametrize("library", LIBRARIES)
def test_a_node_behaves_as_an_unsharded_worker(root, unsharded, library, tmp_path, subtests):
    for shared in ("model", "three workers"):
        (tmp_path / shared).symlink_to(root / shared)
    results = run_behaviours(tmp_path, library, node_size=2)
    for name in BEHAVIOURS:
        with subtests.test(name):
            values = [value for value, _ in results[f"{library} {name}"]]
            feature, other = EXCEPTIONS.get((library[:4], name), (None, None))
            if name == "edited file":
                # All weights were raised by 1. Sharded nodes take their mean moments, others the first one's.
                runs.assert_close(values, [unsharded[name]] * 4, 0.1)
                assert all(weight.mean() > 0.9 for weight in values[0].values())
            elif feature:
                assert set(values) == {FALLS_BACK[feature][other]}
            else:
                runs.assert_close(values, [unsharded[name]] * 4, 1e-5)
