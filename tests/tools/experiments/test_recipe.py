"""Flags from a dataclass and a recipe."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

from hf_decentral.errors import SettingsError
from hf_decentral.job.config.options import option
from hf_decentral.tools.experiments.recipe import AT_LEAST_ONE, check_intervals, parse_flags_and_recipe


@dataclass
class Flags:
    recipe: str | None = option("YAML file.")
    accum: int | None = option("Steps of a window; default: 4.")
    steps: int = option("Steps.", 7)
    lr: float = option("Rate.", 0.5)
    name: str = option("Text.", "run")
    bias: bool = option("Switch.", True)
    topology: str | None = option("Topology.")


def parsed(folder, text, *flags, encoding="utf-8"):
    (folder / "recipe.yaml").write_text(text, encoding=encoding)
    return parse_flags_and_recipe(Flags, [f"--recipe={folder / 'recipe.yaml'}", *flags])


def test_help_shows_the_defaults_that_there_are(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        parse_flags_and_recipe(Flags, ["--help"], "Trains.")
    output = capsys.readouterr().out
    assert "Trains." in output and "Steps. (default: 7)" in output and "default: 4.\n" in output
    assert "None" not in output


def test_numbers_that_are_too_small_are_refused_and_flags_left_out_are_not() -> None:
    check_intervals(parse_flags_and_recipe(Flags, []), {AT_LEAST_ONE: "accum steps"})
    with pytest.raises(SettingsError, match="--accum=0 was given"):
        check_intervals(parse_flags_and_recipe(Flags, ["--accum", "0"]), {AT_LEAST_ONE: "steps accum"})


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        *(("name", text, text) for text in ("no", "007", "1.10", "2026-01-02", "12:30")),
        *(("steps", text, 10) for text in ("1.0e+1", "1e1", "010", "'10'", "1_0")),
        *(("bias", text, False) for text in ("no", "off", "'false'", "0")),
        ("lr", "", 0.5), ("lr", "1e-3", 0.001), ("lr", "1", 1.0), ("accum", "null", None),
    ],
)  # fmt: skip
def test_a_value_has_its_flag_s_type(tmp_path, name, text, expected):
    value = getattr(parsed(tmp_path, f"{name}: {text}"), name)
    assert value == expected and type(value) is type(expected)


@pytest.mark.parametrize(
    "line",
    [
        "steps: 1.5",
        "steps: 10.000",
        "steps: yes",
        "steps: [1]",
        "lr: 0,1",
        "lr: nan",
        "bias: maybe",
        "name: {a: b}",
    ],
)
def test_a_bad_value_is_named_with_its_line_even_in_an_unused_section(tmp_path, line):
    with pytest.raises(SettingsError, match=f"line 2: {line.split(':')[0]} is"):
        parsed(tmp_path, f"allreduce:\n  {line}")


@pytest.mark.parametrize("text", ["", "steps=3", "- steps", "steps: [", "allreduce: true"])
def test_a_file_that_is_no_recipe(tmp_path, text):
    with pytest.raises(SettingsError, match="cannot be used"):
        parsed(tmp_path, text)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_recipe_saved_on_windows(tmp_path, encoding):
    assert parsed(tmp_path, "name: größer\r\nsteps: 2\r\n", encoding=encoding).name == "größer"


def test_flags_win_over_the_baseline_s_section_and_that_over_the_rest(tmp_path):
    text = "lr: 1\nallreduce:\n  lr: 2\n"
    assert parsed(tmp_path, text).lr == 1
    assert parsed(tmp_path, text, "--topology=allreduce").lr == 2
    assert parsed(tmp_path, text + "topology: allreduce").lr == 2
    assert parsed(tmp_path, text, "--topology=allreduce", "--lr=0.5").lr == 0.5


def test_a_section_may_merge_another(tmp_path):
    text = "dadam: &shared {lr: 2, steps: 3}\nallreduce:\n  <<: *shared\n  lr: 4\n"
    flags = parsed(tmp_path, text, "--topology=allreduce")
    assert (flags.lr, flags.steps) == (4, 3)


def test_mistakes_that_are_hard_to_see_are_named(tmp_path, caplog):
    assert parsed(tmp_path, "name:\nlr: 2").lr == 2
    assert "no value for name" in caplog.text
    with pytest.raises(SettingsError, match="no-break space"):
        parsed(tmp_path, "lr:\N{NO-BREAK SPACE}1\nsteps: 2")
