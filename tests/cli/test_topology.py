"""``hf-decentral topology`` as it is typed."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from hf_decentral.errors import SettingsError
from hf_decentral.job.config.flag_values import parse_hosts_flag
from hf_decentral.rounds import Round
from hf_decentral.tools.topologies.report import format_round
from hf_decentral.topology import TABLE, build, names
from tests.topology.known import serves


def test_show_prints_draws_and_writes(typed, tmp_path: Path) -> None:
    png, file = tmp_path / "new" / "aer.png", tmp_path / "new" / "aer.json"
    code, out, err = typed("show", "aer", "-n", "8", "--hosts", "4", "--png", str(png), "--json", str(file))
    assert (code, err) == (0, "")
    assert "{0,1}  {2,3}  {4,5,6,7}" in out
    assert "exact mean after 4 steps" in out
    assert " 1.25 P " in out
    assert "learning rate: 1 x" in out
    assert "{i,j}: " in out and "<-" not in out
    assert "hosts: {0,1}, {2,3}, {4,5}, {6,7}\n" in out
    assert png.read_bytes().startswith(b"\x89PNG")
    content = json.loads(file.read_text())
    assert (content["topology"], content["workers"], content["period"], content["exact_after"]) == (
        "aer",
        8,
        4,
        4,
    )
    assert (content["sent_multiple"], content["second_eigenvalue"]) == (1.25, 0.0)
    assert content["largest_stable_step"] == pytest.approx(1, abs=1e-3)
    assert content["rounds"][1] == {"groups": [[0, 1, 2, 3], [4, 5], [6, 7]]}


def test_hosts_that_change_nothing_are_reported(typed) -> None:
    code, out, _ = typed("show", "ring", "-n", "4", "--hosts", "2")
    assert code == 0 and "hosts: {0,1}, {2,3}; ring " in out


def test_equal_rounds_that_follow_each_other_are_one_line(typed) -> None:
    out = typed("show", "every(8, complete)", "-n", "4")[1]
    assert "│ 0-6   │ no exchange" in out and "│ 7     │ {0,1,2,3}" in out
    out = typed("show", "then(complete, 3, ring)", "-n", "4")[1]
    assert "│ 0-2 " in out and "│ 3-63 " in out and "the first 64 steps" in out


def test_a_ring_allows_two_thirds_of_the_step(typed, tmp_path: Path) -> None:
    file = tmp_path / "ring.json"
    code, out, _ = typed("show", "ring", "-n", "8", "--json", str(file))
    assert code == 0
    assert "learning rate: 0.667 x" in out
    assert "at most 0.8047 " in out
    third = pytest.approx(1 / 3)
    assert json.loads(file.read_text())["rounds"][0]["rows"][0] == [[0, third], [1, third], [7, third]]


def test_redrawn_rounds_are_reported_as_such(typed, tmp_path: Path) -> None:
    file = tmp_path / "random.json"
    code, out, _ = typed("show", "random_matching(7)", "-n", "8", "--json", str(file))
    assert code == 0
    assert "period: none" in out and "random rounds" in out
    assert " 0.4286 " in out
    assert "second eigenvalue" not in out and "exact" not in out
    content = json.loads(file.read_text())
    assert (content["topology"], content["period"], len(content["rounds"])) == (
        "random_matching(7)",
        None,
        64,
    )
    assert content["expected_contraction"] == pytest.approx(3 / 7)
    # Those of the 64 rounds that were drawn would say nothing of the next ones.
    of_a_period = ("exact_after", "second_eigenvalue", "spectral_gap", "contraction")
    assert [content[key] for key in of_a_period] == [None] * 4
    assert content["largest_stable_step"] > 1


def test_the_spectral_gap_is_reported(typed, tmp_path: Path) -> None:
    file = tmp_path / "torus.json"
    code, out, _ = typed("show", "torus", "-n", "16", "--json", str(file))
    assert code == 0
    assert "(second eigenvalue 0.6, spectral gap 0.4)" in out
    content = json.loads(file.read_text())
    assert content["spectral_gap"] == pytest.approx(0.4)
    assert content["expected_contraction"] is None


@pytest.mark.ci_cells("*-3", "aer-1", "ring-1", "hypercube-4", "torus-9")
@pytest.mark.parametrize(
    ("name", "workers"),
    [(name, n) for name in TABLE for n in (1, 3) if serves(name, n)] + [("hypercube", 4), ("torus", 9)],
)
def test_every_topology_is_shown_and_drawn(typed, tmp_path: Path, name: str, workers: int) -> None:
    png = tmp_path / "a.png"
    code, out, _ = typed("show", name, "-n", str(workers), "--png", str(png))
    assert code == 0
    assert f"{name}, {workers} workers" in out
    assert png.read_bytes().startswith(b"\x89PNG")


def test_many_workers_are_shown_without_their_spectrum(typed) -> None:
    code, out, _ = typed("show", "complete", "-n", "1000", "--hosts", "125")
    assert code == 0
    assert "up to 128 workers" in out
    assert "worker: 2 P " in out


def test_list_names_all(typed, tmp_path: Path) -> None:
    code, out, _ = typed("list", "--json", str(tmp_path / "list.json"))
    assert code == 0
    assert all(name in out for name in names())
    assert sorted(json.loads((tmp_path / "list.json").read_text())["topologies"]) == names()


def test_help_says_what_the_figures_mean(typed) -> None:
    code, out, _ = typed("show", "--help")
    output = " ".join(out.split())
    assert code == 0
    assert "For example: hf-decentral topology show" in output
    assert "2/3" in output and "All-Reduce" in output


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (("show", "aerr"), "Did you mean 'aer'"),
        (("show", "allreduce"), "Known are aer"),
        (("show", "aer", "-n", "0"), "1 worker"),
        (("show", "aer", "-n", "-3"), "-3"),
        (("show", "aer", "-n", "8", "--hosts", "4,5"), "8 in all"),
        (("show", "aer", "-n", "8", "--hosts", "9"), "hosts=9"),
        (("show", "aer", "-n", "8", "--hosts", "x"), "hosts='x'"),
        (("show", "aer", "-n", "4", "--png", "/dev/null/a.png"), "cannot be written"),
        (("show", "aer", "-n", "4", "--png", "picture.docx"), "cannot be written"),
        (("show", "aer", "-n", "4", "--json", "/dev/null/a.json"), "cannot be written"),
        (("show", "aer", "-n", "four"), "as an integer"),
        (("show",), "--matrix"),
        (("show", "ring", "--matrix", "weights.csv"), "Both 'ring' and --matrix"),
        (("show", "--matrix", "weights.csv", "--hosts", "2"), "--hosts='2'"),
        (("show", "torus", "-n", "10"), "9 and 12"),
        (("show", "hypercube", "-n", "6"), "4 and 8"),
        (("show", "base_graph(two)"), "whole numbers"),
    ],
)
def test_bad_input_is_reported_without_a_traceback(typed, words: tuple[str, ...], said: str) -> None:
    code, _, err = typed(*words)
    assert code == 2
    assert said in " ".join(err.split())
    assert "Traceback" not in err


@pytest.mark.parametrize(
    ("given", "workers", "hosts"),
    [
        (None, 3, None),
        ("1", 3, [0, 0, 0]),
        ("2", 5, [0, 0, 0, 1, 1]),
        ("3", 3, [0, 1, 2]),
        ("4,4,2", 10, [0] * 4 + [1] * 4 + [2] * 2),
        ("1, 2", 3, [0, 1, 1]),
    ],
)
def test_hosts_as_they_are_typed(given: str | None, workers: int, hosts: list[int] | None) -> None:
    assert parse_hosts_flag(given, workers) == hosts


@pytest.mark.parametrize("given", ["", "0", "-1", "3,", "2,-1,2", "1.5"])
def test_invalid_hosts_are_rejected(given: str) -> None:
    with pytest.raises(SettingsError, match="(?i)hosts="):
        parse_hosts_flag(given, 3)


@pytest.mark.parametrize(
    ("round", "text"),
    [
        (Round.identity(3), "no exchange"),
        (Round.from_averaging_groups([(0, 2)], 4), "{0,2}  (2 idle)"),
        (build("ring", 5)(0), "each i <- i-1 (0.333), i+1 (0.333)"),
        (build("one_peer_exponential", 5)(1), "each i <- i-2 (0.5)"),
        (build("base_graph", 5)(2), "0 <-> 4 (0.8)  (3 idle)"),
        (build("base_graph", 7)(2), "0 <-> 4 (0.571)  1 <-> 5 (0.571)  2 <-> 6 (0.571)  (1 idle)"),
        (
            Round((((0, 0.5), (1, 0.5)), ((1, 0.5), (2, 0.5)), ((0, 0.5), (2, 0.5)), ((3, 1.0),))),
            "0 <- 1 (0.5)  1 <- 2 (0.5)  2 <- 0 (0.5)  (1 idle)",
        ),
    ],
)
def test_a_round_in_words(round: Round, text: str) -> None:
    assert format_round(round) == text
