"""The package and the scripts say one thing to a statement."""

import ast
import re

import pytest

from tests.style.sources import INSIDE, PATHS, ROOT, places

CHECKED = [*INSIDE, *(path for path in PATHS if path.is_relative_to(ROOT / "scripts"))]
FLAG_NAME = re.compile(r"_?(is|has|uses|needs|can)_.*|bool|isinstance|any|all|startswith|endswith")


def is_packed_assignment(node):
    """Swaps, and enumerations such as ``READ, WRITE = 0, 1``, belong in one statement."""
    target = node.targets[0]
    if not (isinstance(target, ast.Tuple) and isinstance(node.value, ast.Tuple)):
        return False
    names = [ast.unparse(item) for item in target.elts]
    values = node.value.elts
    is_enumeration = all(map(str.isupper, names)) and all(isinstance(item, ast.Constant) for item in values)
    is_swap = sorted(names) == sorted(map(ast.unparse, values))
    return not (is_enumeration or is_swap)


def is_flag(node):
    if isinstance(node, ast.UnaryOp):
        return isinstance(node.op, ast.Not)
    if isinstance(node, ast.BoolOp):
        return any(map(is_flag, node.values))
    if isinstance(node, ast.Call):
        node = node.func
    name = getattr(node, "id", None) or getattr(node, "attr", "")
    return isinstance(node, ast.Compare) or bool(FLAG_NAME.fullmatch(name))


def is_text_times_flag(node):
    """A list or tuple counts as text. Repeating a word is suspect whatever the factor is called."""
    if not isinstance(node.op, ast.Mult):
        return False
    is_text = isinstance(node.left, ast.Constant) and isinstance(node.left.value, str)
    if isinstance(node.left, ast.JoinedStr) or (is_text and re.search("[A-Za-z]{2}", node.left.value)):
        return True
    return (is_text or isinstance(node.left, ast.List | ast.Tuple)) and is_flag(node.right)


def is_loop_over_conditional(node):
    loops = getattr(node, "generators", [node])
    return any(isinstance(loop.iter, ast.IfExp) for loop in loops)


NODE_KINDS = {
    is_packed_assignment: (ast.Assign,),
    is_text_times_flag: (ast.BinOp,),
    is_loop_over_conditional: (ast.For, ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp),
}


@pytest.mark.parametrize("is_idiom", NODE_KINDS)
def test_the_idiom_is_written_out(is_idiom):
    found = [place for place, node in places(CHECKED, *NODE_KINDS[is_idiom]) if is_idiom(node)]
    assert not found, "\n".join(["write these out, as CONTRIBUTING.md says:", *found])


@pytest.mark.parametrize(
    ("is_idiom", "dense", "plain"),
    [
        (is_packed_assignment, "a, b = f(), g()", "a, b = b, a"),
        (is_packed_assignment, "done, count = False, 0", "READ, WRITE = 0, 1"),
        (is_text_times_flag, "'s' * (count != 1)", "'-' * width"),
        (is_text_times_flag, "' again' * repeats", "2 * (values < 0)"),
        (is_text_times_flag, "[name] * job.is_sharded", "[0] * workers"),
        (is_loop_over_conditional, "for x in xs if flag else (): pass", "for x in xs: pass"),
        (is_loop_over_conditional, "[x for x in (xs if flag else ())]", "[x for x in xs if flag]"),
    ],
)
def test_dense_code_is_found_and_plain_code_is_not(is_idiom, dense, plain):
    def contains_idiom(source):
        nodes = ast.walk(ast.parse(source))
        return any(is_idiom(node) for node in nodes if isinstance(node, NODE_KINDS[is_idiom]))

    assert contains_idiom(dense)
    assert not contains_idiom(plain)
