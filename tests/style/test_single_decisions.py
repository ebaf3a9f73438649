"""Settings and gradient formats are each decided in one place, and training loads only what it needs."""

import ast
import json
import subprocess
from dataclasses import fields

import pytest

from hf_decentral import DecentralizedTrainingArguments
from hf_decentral.job.config.settings import FLAG_FIELDS, NAMES, SettingsKwargs
from hf_decentral.sync.codecs.gradients.formats import FORMATS
from tests.style.sources import INSIDE, PACKAGE, PATHS, TEXTS, name, places
from tests.warm import PYTHON


def files_with(text):
    return {name(path) for path, content in TEXTS.items() if text in content}


def test_every_front_end_takes_every_setting():
    assert {"topology", *SettingsKwargs.__annotations__} == set(NAMES)
    flags = {field.name: field for field in fields(DecentralizedTrainingArguments)}
    assert all(
        flags[field].default is None and flags[field].metadata["help"] for field in FLAG_FIELDS.values()
    )


def test_a_setting_is_declared_twice_in_one_file():
    declared = [
        place.partition(":")[0]
        for place, node in places(PATHS, ast.AnnAssign)
        if getattr(node.target, "id", "") == "write_cluster"
    ]
    assert declared == ["hf_decentral/job/config/settings.py"] * 2


def test_only_the_table_and_the_plots_colours_name_a_format_that_gossip_lacks():
    for averaging in (averaging for averaging, row in FORMATS.items() if row.gossip_fallback):
        named = {
            place.partition(":")[0]
            for place, node in places(INSIDE, ast.Constant)
            if node.value in (averaging, f"allreduce+{averaging}")
        }
        assert named <= {"hf_decentral/sync/codecs/gradients/formats.py", "hf_decentral/utils/pictures.py"}


def test_only_the_membership_reads_slots_outside_the_modules_of_elastic_runs():
    rooms = ("plugin", "trainer", "features/balance", "sync/handlers")
    paths = [path for path in INSIDE if any(path.is_relative_to(PACKAGE / room) for room in rooms)]
    reading = {
        place.partition(":")[0] for place, node in places(paths, ast.Attribute) if node.attr == "slots"
    }
    assert {file.rpartition("/")[2] for file in reading} == {"membership.py", "elastic.py", "dealing.py"}


def test_one_module_builds_a_handlers_settings_and_one_unwraps_compiled_models():
    assert files_with("SyncConfig(") == {"hf_decentral/plugin/sync_config.py"}
    assert files_with('"_orig_mod", model)') == {"hf_decentral/utils/wrappers.py"}


def test_one_module_parses_yaml():
    parsers = files_with("yaml.load(") | files_with("import yaml") | files_with("yaml.compose(")
    assert parsers <= {"hf_decentral/utils/files.py"}


def test_the_report_predicts_nothing_with_the_planner():
    assert not [path for path in files_with("job.planner") if "features/report/" in path]


@pytest.mark.processes
def test_importing_the_trainer_loads_neither_planner_nor_lighthouse():
    program = """
import json, sys
# The fork has imported the libraries, which take seconds, and the package, which must be imported again.
for name in [name for name in sys.modules if name.partition(".")[0] == "hf_decentral"]:
    del sys.modules[name]
from hf_decentral import DecentralizedTrainer
print(json.dumps([name for name in sys.modules if name.partition(".")[0] == "hf_decentral"]))
"""
    loaded = json.loads(subprocess.run([PYTHON, "-c", program], capture_output=True, check=True).stdout)
    rooms = {module.removeprefix("hf_decentral.") for module in loaded}
    assert {"trainer", "sync.gossip", "errors"} <= rooms
    assert not rooms & {"job.planner", "job.elastic", "tools", "launch", "cli"}
    optional = (
        "sync.allreduce.reduction",
        "sync.gossip.step",
        "sync.gossip.consensus",
        "optimizers.accum_adam",
    )
    assert not [module for module in loaded if module.endswith(optional)]


def test_one_module_creates_process_groups():
    assert {file for file in files_with("dist.new_group(") if file.startswith("hf_decentral/")} == {
        "hf_decentral/sync/transport/layout.py"
    }
