"""What the setting ``method`` stands for in each source, and what AccumAdam implies on several machines."""

import os
from dataclasses import dataclass, replace

import pytest
from transformers import HfArgumentParser

from hf_decentral import DecentralizedPlugin, DecentralizedTrainingArguments, topology
from hf_decentral.errors import MismatchError, SettingsError
from hf_decentral.job.config import sources
from hf_decentral.job.config.hosts import has_several_machines
from hf_decentral.job.config.sources import default_to_auto_topology, read_optim_setting, resolve_settings
from hf_decentral.launch.settings import make_settings_environment, merge_settings_sources
from hf_decentral.script_patches.flags import DecentralFlagExtractor
from hf_decentral.tools.experiments.recipe import parse_flags_and_recipe
from hf_decentral.tools.experiments.translation_flags import TranslationFlags
from hf_decentral.trainer.arguments import resolve_training_settings
from tests import processes

GOSSIP_BLOCK = {"topology": "auto", "optim": "accumadam"}
ELASTIC = {"lighthouse": "127.0.0.1:1", "slot": 0, "slots": 2}
AUTO = ("auto", "allreduce", "auto", None)
OFF = ("off", "allreduce", "plain", None)
GOSSIP = ("gossip", "auto", "plain", "accumadam")
# A higher and a lower source, and the resulting method, topology, averaging and optimizer.
CASES = [
    ({}, {"method": "auto"}, AUTO),
    ({}, {"method": "compression"}, ("compression", "allreduce", "auto", None)),
    ({}, {"method": "Gossip"}, GOSSIP),
    ({}, {"method": "off"}, OFF),
    # A method overrides lower sources.
    ({"method": "off"}, GOSSIP_BLOCK, OFF),
    ({"method": "off"}, {"method": "gossip", "topology": "ring", "order": "atc"}, OFF),
    ({"method": "auto"}, {"algorithm": "diloco", "period": 5}, AUTO),
    ({"method": "gossip"}, {"topology": "allreduce", "averaging": "int4"}, GOSSIP),
    # A higher source that asks for something else overrides it.
    ({"topology": "ring"}, {"method": "auto"}, (None, "ring", "plain", None)),
    ({"topology": "allreduce"}, {"method": "auto"}, (None, "allreduce", "plain", None)),
    ({"topology": "allreduce"}, {"method": "gossip"}, (None, "allreduce", "plain", None)),
    ({"algorithm": "dpsgd"}, {"method": "gossip"}, (None, "aer", "plain", None)),
    ({"averaging": "stream"}, {"method": "auto"}, (None, "complete", "stream", None)),
    # Other settings refine it.
    ({"averaging": "int4"}, {"method": "auto"}, ("compression", "allreduce", "int4", None)),
    ({}, {"method": "compression", "averaging": "int4"}, ("compression", "allreduce", "int4", None)),
    ({}, {"method": "gossip", "topology": "ring"}, ("gossip", "ring", "plain", "accumadam")),
    ({"topology": "ring"}, {"method": "gossip"}, ("gossip", "ring", "plain", "accumadam")),
    ({}, {"method": "gossip", "averaging": "stream"}, ("gossip", "complete", "stream", "accumadam")),
    ({}, {"method": "gossip", "optim": "dadam"}, ("gossip", "auto", "plain", "dadam")),
]


@pytest.fixture(autouse=True)
def environment(monkeypatch):
    monkeypatch.setattr(os, "environ", {})
    monkeypatch.setattr(sources, "find_launcher_config", lambda: None)


def as_variables(settings):
    return {f"DECENTRAL_{name.upper()}": str(value) for name, value in settings.items()}


def write_file(folder, settings):
    lines = [f"  decentral_{name}: {value}" for name, value in settings.items()]
    (folder / "job.yaml").write_text("\n".join(["mpirun_config:", *lines]))
    return str(folder / "job.yaml")


def resolve(**arguments):
    run = resolve_settings(arguments)
    assert run.chooses_method == (run.method == "auto")
    return run.method, run.topology, run.averaging, read_optim_setting([], arguments)


@pytest.mark.parametrize(("higher", "lower", "expected"), CASES)
def test_a_method_has_the_precedence_of_its_source(tmp_path, higher, lower, expected):
    flags = {name: str(value) for name, value in higher.items()}
    file = write_file(tmp_path, lower)
    os.environ = as_variables(higher) | {"DECENTRAL_CONFIG": file}  # noqa: B003
    assert resolve() == expected
    os.environ |= sources.read_settings_as_variables()  # as DeepSpeed forwards them
    del os.environ["DECENTRAL_CONFIG"]
    assert resolve() == expected

    os.environ = as_variables(lower)  # noqa: B003
    assert resolve(**higher) == expected
    assert DecentralFlagExtractor(flags, []).applied.get("optim") == expected[-1]
    assert resolve() == expected

    for variables, config_file in ((as_variables(lower), ""), ({}, file)):
        os.environ = variables  # noqa: B003
        launched = merge_settings_sources(flags, config_file)
        assert merge_settings_sources(launched, config_file) == launched  # as a detached run gets them
        os.environ |= make_settings_environment(launched)
        assert resolve() == expected


@pytest.mark.parametrize(
    ("method", "name", "value"),
    [
        ("auto", "topology", "ring"),
        ("auto", "algorithm", "diloco"),
        ("compression", "averaging", "stream"),
        ("gossip", "topology", "allreduce"),
        ("gossip", "averaging", "subbit"),
        ("off", "averaging", "int4"),
    ],
)
def test_a_source_that_contradicts_its_method_is_refused(method, name, value):
    with pytest.raises(SettingsError, match=f"method='{method}' was given with {name}='{value}'"):
        resolve_settings({"method": method, name: value})


@pytest.mark.parametrize(
    ("value", "message"), [("on", "auto, compression, gossip or off"), ("atuo", "'auto'")]
)
def test_an_unknown_method_in_a_file_is_refused(tmp_path, value, message):
    with pytest.raises(SettingsError, match=message):
        resolve_settings({}, {"DECENTRAL_CONFIG": write_file(tmp_path, {"method": value})})


def test_a_fault_tolerant_run_chooses_only_its_format():
    assert resolve(method="auto", **ELASTIC) == ("compression", "allreduce", "auto", None)
    assert resolve(method="gossip", **ELASTIC) == ("gossip", "aer", "plain", "accumadam")
    assert default_to_auto_topology(resolve_settings({"method": "auto", **ELASTIC})).topology == "aer"


@pytest.mark.parametrize(
    ("method", "optim", "expected"),
    [
        ("auto", "adamw_torch", ("auto", "allreduce", "adamw_torch")),
        ("auto", "accumadam", ("gossip", "auto", "accumadam")),
        ("compression", "accumadam", ("compression", "allreduce", "accumadam")),
        ("gossip", "adamw_torch", ("gossip", "auto", "accumadam")),
        ("gossip", "adafactor", ("gossip", "auto", "adafactor")),
    ],
)
def test_training_arguments_take_the_method(tmp_path, method, optim, expected):
    args = replace(DecentralizedTrainingArguments(str(tmp_path), method=method, optim=optim), seed=1)
    run = resolve_training_settings(args)
    assert (run.method, run.topology, args.optim) == expected


def test_a_plugin_takes_the_method():
    names = [DecentralizedPlugin(method=method).default_optimizer for method in ("auto", "off", "gossip")]
    assert names == ["adamw", "adamw", "accumadamw"]
    os.environ["DECENTRAL_METHOD"] = "auto"
    plugin = DecentralizedPlugin(topology.build("ring", 4))
    assert plugin.gossips and (plugin.settings.method, plugin.averaging) == (None, "plain")


@dataclass
class ScriptArguments:
    method: str = "lora"


@dataclass
class ScriptConfig(DecentralizedTrainingArguments):
    method: str = "lora"


@pytest.mark.parametrize("value", ["auto", "dpo"])
@pytest.mark.parametrize(
    "classes",
    [
        (ScriptArguments, DecentralizedTrainingArguments),
        (DecentralizedTrainingArguments, ScriptArguments),
        (ScriptConfig,),
    ],
)
def test_a_scripts_own_method_keeps_its_meaning(classes, value):
    parser = HfArgumentParser(classes)
    for parsed, ours in (
        (parser.parse_args_into_dataclasses(["--method", value]), None),
        (parser.parse_dict({"method": value}), None),
        (parser.parse_args_into_dataclasses([f"--method={value}", "--decentral_method=off"]), "off"),
    ):
        [args] = [item for item in parsed if isinstance(item, DecentralizedTrainingArguments)]
        assert [item.method for item in parsed if hasattr(item, "method")] == [value]
        assert resolve_training_settings(args).method == ours


def test_the_flag_is_ours_unless_the_script_takes_it():
    parser = HfArgumentParser(DecentralizedTrainingArguments)
    for words in (["--method", "auto"], ["--method=auto"]):
        assert parser.parse_args_into_dataclasses(words)[0].decentral_method == "auto"
        assert parse_flags_and_recipe(TranslationFlags, words).decentral_method == "auto"
    args, remaining = parser.parse_args_into_dataclasses(["--method", "dpo"], return_remaining_strings=True)
    assert (args.decentral_method, remaining) == (None, ["--method", "dpo"])

    parser.add_argument("--method")
    args, own = parser.parse_args_into_dataclasses(["--method", "auto"])
    assert (args.decentral_method, own.method) == (None, "auto")


@pytest.mark.parametrize(
    ("classes", "value", "expected"),
    [
        ([[]], "auto", "auto"),
        ([ScriptArguments], "gossip", None),
        ([], "auto", None),  # fire or click may read it
        ([], "gossip", "gossip"),
    ],
)
def test_a_loop_gives_up_only_a_flag_that_it_cannot_read(classes, value, expected):
    extractor = DecentralFlagExtractor({}, ["--method", value], list(map(HfArgumentParser, classes)))
    optim = extractor.export_flags_to_environment().get("optim")
    assert (resolve_settings({}).method, optim) == (expected, "accumadam" if expected == "gossip" else None)


def _check_agreement(rank):
    with pytest.raises(MismatchError, match="the method"):
        DecentralizedPlugin(method=["auto", "compression"][rank]).check_agreement()


@pytest.mark.processes
def test_workers_must_agree_on_the_method(monkeypatch):
    monkeypatch.undo()
    processes.run(2, _check_agreement)


@pytest.mark.parametrize(
    ("variables", "is_several"),
    [
        ("", False),
        ("GROUP_WORLD_SIZE=2", True),
        ("GROUP_WORLD_SIZE=1 SLURM_STEP_NUM_NODES=2", False),  # separate jobs in one allocation
        ("SLURM_STEP_NUM_NODES=2", True),
        ("SLURM_STEP_NUM_NODES=1 WORLD_SIZE=4 LOCAL_WORLD_SIZE=1", False),  # as Accelerate sets it on CPUs
        ("WORLD_SIZE=3 LOCAL_SIZE=2", True),
        ("OMPI_COMM_WORLD_SIZE=4 OMPI_COMM_WORLD_LOCAL_SIZE=2", True),
        ("OMPI_COMM_WORLD_SIZE=4 OMPI_COMM_WORLD_LOCAL_SIZE=4", False),
        ("PMI_SIZE=4 MPI_LOCALNRANKS=1", True),
        ("PMI_SIZE=4 SLURM_STEP_NUM_NODES=2", True),
        ("DECENTRAL_HOSTS=2,2", True),
        ("DECENTRAL_HOSTS=1 GROUP_WORLD_SIZE=2", False),
    ],
)
def test_accumadam_chooses_its_topology_on_several_machines(variables, is_several):
    os.environ.update(pair.split("=") for pair in variables.split())
    run = resolve_settings({})
    assert has_several_machines(run.hosts) == is_several
    assert default_to_auto_topology(run).topology == ("auto" if is_several else "aer")
    assert default_to_auto_topology(resolve_settings({"topology": "aer"})).topology == "aer"


def test_the_translation_script_keeps_the_papers_topology():
    given = {"optim": "accumadam", "hosts": "2"}
    assert resolve_training_settings(DecentralizedTrainingArguments(**given)).topology == "auto"
    assert resolve_training_settings(TranslationFlags(**given)).topology == "aer"
