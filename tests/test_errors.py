"""Error messages have three parts, survive pickling, and end a program without a traceback."""

from __future__ import annotations

import ast
import copy
import inspect
import os
import pickle
from collections.abc import Iterator

import pytest

from hf_decentral import errors
from hf_decentral.errors import DataError, DecentralizedError, PeerLost, SettingsError, exit_without_traceback
from hf_decentral.sync.replicas.handshake import check_worker_settings_match
from hf_decentral.sync.transport.processes import ProcessTransport
from tests.processes import run
from tests.sources import PATHS, places

CLASSES = {
    name: kind
    for name, kind in inspect.getmembers(errors, inspect.isclass)
    if issubclass(kind, DecentralizedError)
}


def texts(node: ast.expr) -> Iterator[str]:
    """Yield the possible texts of a message part, with ``x`` for each interpolated value."""
    if isinstance(node, ast.IfExp):
        yield from (*texts(node.body), *texts(node.orelse))
    elif isinstance(node, ast.JoinedStr):
        yield "".join(str(part.value) if isinstance(part, ast.Constant) else "x" for part in node.values)
    elif isinstance(node, ast.Constant):
        yield str(node.value)


def test_every_message_has_three_sentences() -> None:
    messages = [
        (place, node) for place, node in places(PATHS, ast.Call) if getattr(node.func, "id", "") in CLASSES
    ]
    assert len(messages) > 100
    for place, node in messages:
        for text in (text for part in node.args[:3] for text in texts(part)):
            assert text == text.strip() and "\n" not in text, f"{place}: {text}"
            assert text[-1] not in ".!", f"{place}: the full stop is set by the constructor: {text}"
            assert ".." not in text.replace("...", ""), f"{place}: {text}"


def test_the_constructor_makes_sentences() -> None:
    error = SettingsError("a b", "lr=0 or more", "d.")
    assert str(error) == "A b.\n  lr=0 or more.\n  D."
    assert str(SettingsError("a", "b", "did you mean c?")).endswith("\n  Did you mean c?")
    assert errors.get_expectation(error) == "lr=0 or more."


def test_errors_derive_from_builtin_exceptions() -> None:
    for kind in CLASSES.values():
        assert kind is DecentralizedError or issubclass(kind, ValueError | RuntimeError)


def test_copies_keep_the_message_and_attributes() -> None:
    error = PeerLost("worker 2 is gone", "all workers", "look at its log", (2,), 7)
    for other in (copy.copy(error), copy.deepcopy(error), pickle.loads(pickle.dumps(error))):
        assert type(other) is PeerLost
        assert (str(other), other.workers, other.round) == (str(error), (2,), 7)


def test_an_unknown_name_suggests_the_closest() -> None:
    error = errors.unknown_name_error("topology", "rign", ["ring", "aer", "complete"])
    assert isinstance(error, SettingsError)
    assert str(error).endswith("mean 'ring'?")
    assert "choose one" in str(errors.unknown_name_error("topology", "xyzzy", ["ring"])).lower()


def test_a_long_table_lists_close_matches_or_else_all_names() -> None:
    table = [*(f"optimizer{number}" for number in range(30)), "ring"]
    assert "31 names, among them ring." in str(errors.unknown_name_error("name", "rign", table))
    text = str(errors.unknown_name_error("name", "xyzzy", table))
    assert all(name in text for name in table)


def test_no_traceback_exits_with_the_message(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RANK", "3")
    with pytest.raises(SystemExit) as ended, exit_without_traceback():
        raise SettingsError("no", "one", "choose one")
    assert ended.value.code == "SettingsError (worker 3): No.\n  One.\n  Choose one."


def test_no_traceback_handles_interrupts_and_passes_other_exceptions() -> None:
    with pytest.raises(SystemExit) as ended, exit_without_traceback():
        raise KeyboardInterrupt
    assert ended.value.code == 130
    with pytest.raises(ValueError, match="not ours"), exit_without_traceback():
        raise ValueError("not ours")
    with pytest.raises(SystemExit) as ended, exit_without_traceback():
        raise SystemExit(3)
    assert ended.value.code == 3


def get_exit_message(worker: int) -> str:
    with pytest.raises(SystemExit) as ended, exit_without_traceback():
        raise SettingsError("no" if worker else "a word of its own", "one", "choose one")
    return str(ended.value.code)


def fail_on_one_node_and_on_two(worker: int) -> list[str]:
    texts = [get_exit_message(worker)]
    os.environ["GROUP_RANK"] = str(worker // 2)
    refusal, transport = SettingsError("two nodes", "one", "take one"), ProcessTransport()

    def refuse() -> None:
        raise refusal

    for fail in (
        refuse,
        lambda: check_worker_settings_match(transport, (("the topology", "ring" if worker else "aer"),)),
        lambda: check_worker_settings_match(
            transport, (), DataError("a", "b", "add data") if worker == 3 else None
        ),
    ):
        with pytest.raises(SystemExit) as ended, exit_without_traceback():
            fail()
        texts.append(str(ended.value.code))
    return texts


@pytest.mark.processes
def test_a_shared_message_is_printed_by_one_worker_of_each_node() -> None:
    (own, *same), *on_two = zip(*run(4, fail_on_one_node_and_on_two), strict=True)
    for advice, texts in zip(("Take one", "Start every worker", "Add data"), on_two, strict=True):
        assert ["".join(node).count(advice) for node in (texts[:2], texts[2:])] == [1, 1], texts
    assert own.startswith("SettingsError (worker 0): A word of its own.")
    assert len([text for text in same if "Choose one." in text]) == 1
    assert len([text for text in same if "the same as worker" in text and "\n" not in text]) == 2
