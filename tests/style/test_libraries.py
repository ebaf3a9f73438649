"""Few conditions outside the adapters ask which library holds the model."""

import ast
import re

from tests.style.sources import INSIDE, PACKAGE, places

SELECTION = "plugin/backend"
ADAPTERS = (
    *("plugin/ddp_backend", "plugin/gradient_sync", "features/nodes/", "sync/handlers/node"),
    *(
        "features/sharded/fsdp/",
        "plugin/sharded_start",
        "sync/allreduce/reducer/sharded",
        "features/trl/reference",
    ),
    *("features/sharded/deepspeed/", "script_patches/zero", "trainer/zero_nodes"),
    "features/export/",  # for both libraries' files, where no backend runs
)
# These plan or start jobs, and hold no model.
OUTSIDE_TRAINING = ("cli/", "job/planner/", "launch/", "hook/", "tools/")
# A library's name, its kind of tensor, or an object that only it has. What a backend declares does not count.
SIGNS = re.compile(
    r"fsdp|deepspeed|zero_groups|distributed_type|sharding_backend|flat_optimizer|flat_weights"
    r"|(\b|_)dtensor|is_sharded\(|is_partitioned|\bds_|\.(axis|node|nodes)\b|(axis|mesh) is",
    re.IGNORECASE,
)


def list_conditions():
    skipped = (SELECTION, *ADAPTERS, *OUTSIDE_TRAINING)
    paths = [path for path in INSIDE if not path.relative_to(PACKAGE).as_posix().startswith(skipped)]
    tests = [(place, node.test) for place, node in places(paths, ast.If, ast.IfExp, ast.While)]
    for place, node in places(paths, ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp):
        tests += [(place, test) for loop in node.generators for test in loop.ifs]
    return [f"{place} {text}" for place, test in tests if SIGNS.search(text := ast.unparse(test))]


def test_few_conditions_ask_which_library_runs():
    found = list_conditions()
    assert 0 < len(found) <= 50, "\n".join(["ask plugin.backend or plugin.stock_files instead:", *found])
