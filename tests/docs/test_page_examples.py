"""The manual's Python trains a model as it stands there, given the names that a reader's script has."""

import pytest

from tests.docs.examples import run_example
from tests.manual import find_example
from tests.processes import run

pytestmark = pytest.mark.processes


@pytest.mark.parametrize(
    ("page", "name", "workers", "written"),
    [
        ("guides/your_script.md", "DecentralizedTrainer", 1, ["checkpoint-2", "checkpoint-4", "model"]),
        ("guides/your_script.md", "DecentralizedTrainer", 2, ["checkpoint-2", "checkpoint-4", "model"]),
        ("guides/your_script.md", "DecentralizedPlugin", 1, ["checkpoint", "model"]),
        ("guides/your_script.md", "DecentralizedPlugin", 2, ["checkpoint", "model"]),
        ("guides/your_script.md", "decentralize(", 2, []),
        ("reference/scripts.md", "QuantizedAllReduce", 2, []),
        ("rented/balance.md", "plugin.balance", 2, []),
        ("rented/fault_tolerance.md", "plugin.batches", 2, ["model"]),
        ("reference/fsdp.md", "fully_shard", 4, []),
    ],
)
def test_the_example_trains_one_model(tmp_path, page, name, workers, written):
    [(before, after)] = set(run(workers, run_example, str(tmp_path), find_example(page, name)))
    assert after < before
    assert sorted(path.name for path in tmp_path.glob("out/*")) == written
