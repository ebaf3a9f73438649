"""Tables of names, and the expressions in which names take arguments."""

from __future__ import annotations

import subprocess
import sys

import pytest

from hf_decentral.errors import SettingsError
from hf_decentral.utils.names import (
    NameRegistry,
    ParsedCallExpression,
    RegistryEntry,
    parse_call_expression,
    split_outside_parentheses,
)


def test_a_table_answers_with_the_nearest_name() -> None:
    table = NameRegistry(
        "fruit", {"pear": RegistryEntry(int), "apple": RegistryEntry("math.sqrt", "a root", (4,))}
    )
    assert table.names() == ["apple", "pear"]
    assert table["apple"].make(*table["apple"].defaults) == 2
    with pytest.raises(SettingsError, match=r"(?s)nknown fruit 'appel'.*'apple'"):
        table["appel"]


def test_expressions() -> None:
    assert parse_call_expression(" ring ") == ParsedCallExpression("ring")
    assert parse_call_expression("a(b(1), -0.5, c)") == ParsedCallExpression(
        "a", (ParsedCallExpression("b", (1,)), -0.5, ParsedCallExpression("c"))
    )
    assert split_outside_parentheses("ddp, every(8, ring),") == ["ddp", "every(8, ring)"]
    for text in ("", "1", "a(", "a(b=1)", "a.b", "a(1 if b else c)", "a\0"):
        with pytest.raises(ValueError):
            parse_call_expression(text)


@pytest.mark.processes
def test_names_are_checked_without_torch_and_numpy() -> None:
    program = """
import sys
from hf_decentral import averaging, topology
from hf_decentral.sync import codecs
from hf_decentral.errors import SettingsError
from hf_decentral.optimizers import algorithms, table
from hf_decentral.rounds import Order

topology.build("then(complete, 500, base_graph(2))", 8)
algorithms.build("choco")
table.get_optimizer_entry("dadam")
build_topology = lambda name: topology.build(name, 8)
for build in (averaging.build, algorithms.build, table.get_optimizer_entry, build_topology):
    try:
        build("rinf")
    except SettingsError:
        pass
assert not {"torch", "numpy"} & {*sys.modules}
"""
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.processes
def test_topologies_load_on_demand_and_submodules_do_not_hide_functions() -> None:
    program = """
import sys
from importlib import import_module
from hf_decentral import topology

def loaded():
    return {name.rpartition(".")[2] for name in sys.modules if name.startswith("hf_decentral.topology.")}

assert loaded() == {"base"}
topology.build("ring", 8)
assert loaded() == {"base", "combinators", "expression", "static"}
module = import_module("hf_decentral.topology.spectrum")  # the module first
assert topology.spectrum is module.spectrum
function = topology.custom  # the function first
assert function is topology.custom is import_module("hf_decentral.topology.custom").custom
from hf_decentral.topology import *
assert custom is function and spectrum is module.spectrum
"""
    subprocess.run([sys.executable, "-c", program], check=True)
