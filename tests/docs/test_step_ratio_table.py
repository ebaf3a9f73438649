"""The manual's table of step ratios is the package's. Run this module to write it again."""

import re

from hf_decentral.job.planner.ratio_table import STEP_RATIOS
from tests.manual import ROOT

PAGE = ROOT / "benchmarks/RESULTS.md"
HEAD = "| Method | Optimizers | At | Step ratio | Source |\n|---|---|---|---|---|\n"


def has_command(row):
    return not row.source.startswith(("assumed", "published"))


def render_page():
    table, previous = HEAD, None
    for row in STEP_RATIOS:
        method = "" if row.method == previous else row.method
        setting = f"{row.setting:g}" if ", by " in row.method else ""
        source = f"`{row.source}`" if has_command(row) else row.source
        table += f"| {method} | {row.optimizers} | {setting} | {row.ratio:g} | {source} |\n"
        previous = row.method
    page, count = re.subn(re.escape(HEAD) + r"(\|.*\n)*", table, PAGE.read_text("utf-8"))
    assert count == 1
    return page


def test_the_manual_shows_the_table():
    assert PAGE.read_text("utf-8") == render_page(), "run python -m tests.docs.test_step_ratio_table"


def test_each_command_names_a_benchmark_with_those_flags():
    for row in filter(has_command, STEP_RATIOS):
        script, *words = row.source.split()
        text = (ROOT / "benchmarks" / script).read_text("utf-8")
        assert all(word[2:] in text for word in words if word.startswith("--")), row
        assert all((ROOT / word).is_file() for word in words if word.endswith(".yaml")), row


if __name__ == "__main__":
    PAGE.write_text(render_page(), "utf-8")
