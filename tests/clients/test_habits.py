"""The quickest cases of ``compare_habits.py``, for ``make test-all``."""

import pytest

from tests.clients.alone import EXACT, SCRIPTS, compare_exactly, require_none, run_script
from tests.clients.downloads import write_downloads
from tests.launch.rig import needs_namespaces

pytestmark = [needs_namespaces, pytest.mark.processes]
QUICKEST = ["book_classifier", *(name for name in SCRIPTS if name.startswith("pitfall_"))]


@pytest.fixture(scope="module")
def downloads(tmp_path_factory):
    return write_downloads(tmp_path_factory.mktemp("downloads"))


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", QUICKEST)
def test_two_machines_train_as_one(name, downloads, tmp_path):
    require_none(compare_exactly(*run_script(name, EXACT, downloads, tmp_path)))
