"""``hf-decentral compare``: decide how long each method runs, and report what the trials have shown."""

from __future__ import annotations

import errno
import math
import os
import time
from collections.abc import Sequence
from pathlib import Path

from tqdm import tqdm

from hf_decentral.errors import LaunchError
from hf_decentral.tools.bench.compare_methods import (
    FEWEST_STEPS,
    ONE_MACHINE,
    STOCK,
    ComparedMethod,
    parse_method,
    say,
)
from hf_decentral.tools.bench.compare_nodes import POLL_SECONDS, TrialLauncher
from hf_decentral.tools.bench.compare_results import Comparison, Row, summarize
from hf_decentral.utils.files import to_jsonable, write_json
from hf_decentral.utils.log import format_seconds

DEFAULT_STEPS = 200
DEFAULT_MINUTES = 10
_FEWEST_STOCK_STEPS = 4
_UNLIMITED_STEPS = 10**9  # until the first method's time is over
_FAR_SLOWER = 2.5  # times the first method's time
_POLL_SECONDS_PER_STEP = 1e-4
_STALL_SECONDS = 900  # without a step


def compare(
    launcher: TrialLauncher,
    methods: Sequence[ComparedMethod],
    steps: int | None,
    minutes: float | None,
    output_dir: Path,
    conditions: str,
) -> None:
    """Try each method, and print and store the results, also after Ctrl-C.

    Without ``steps``, the first method that runs sets their number by its share of the ``minutes``.
    """
    say(f"{conditions}\nYour script starts {len(methods)} times, and loads its model and data each time.")
    is_timed = steps is None
    if steps is None:
        steps = _UNLIMITED_STEPS if minutes else DEFAULT_STEPS
    share = 60 * (minutes or DEFAULT_MINUTES) / len(methods)
    allowed_seconds = share if is_timed else math.inf
    rows: list[Row] = []
    try:
        if launcher.cluster.emulated and methods[0].name != ONE_MACHINE:
            _run_trial(launcher, parse_method(ONE_MACHINE), 2, math.inf, "downloading")
        for number, method in enumerate(methods, 1):
            is_first = all(row.problem for row in rows)
            title = f"{number}/{len(methods)} {method.label}"
            row = _run_trial(launcher, method, steps, allowed_seconds, title, sets_length=is_first)
            if row.problem and method.name == STOCK and launcher.show_downloads():
                row = _run_trial(launcher, method, steps, allowed_seconds, title, sets_length=is_first)
            rows.append(row)
            outcome = f"{len(row.seconds)} steps of {format_seconds(row.step_seconds)}" if row.seconds else ""
            say(f"{title}: {outcome or f'failed: {row.problem}'}")
            if row.problem and is_first and method.name == STOCK:
                advice = "first make it run with `accelerate launch`"
                if os.strerror(errno.EROFS) in row.problem:
                    advice = "give --allow_writes, since a trial can only read that file system"
                raise LaunchError(
                    f"the script does not train as it is: {row.problem}",
                    "expected a script that trains with a Trainer or accelerator.backward()",
                    f"see its output in {launcher.logs}, and {advice}",
                )
            if is_first and not row.problem:
                steps = len(row.seconds)
                allowed_seconds = max(share, _FAR_SLOWER * row.seconds[-1])
    finally:
        if any(not row.problem for row in rows):
            _report(Comparison(rows), output_dir, conditions)


def _run_trial(
    launcher: TrialLauncher,
    method: ComparedMethod,
    steps: int,
    allowed_seconds: float,
    title: str,
    sets_length: bool = False,
) -> Row:
    """Run a method for so many steps. If those take too long, stop it once its step is known, or, if it
    ``sets_length`` or is needed to judge the others' loss, once its time is over.
    """
    nodes = launcher.cluster.nodes
    fewest = FEWEST_STEPS if method.settings or sets_length else _FEWEST_STOCK_STEPS
    total = steps if steps < _UNLIMITED_STEPS else None
    with (
        launcher.start(method, steps) as trial,
        tqdm(desc=title, total=total, unit="step", leave=False, disable=None) as progress,
    ):
        done = 0
        last_progress = time.monotonic()
        while (problem := trial.poll()) is None:
            # This loop shares the cores that it measures, and its work grows with the steps.
            time.sleep(max(POLL_SECONDS, done * _POLL_SECONDS_PER_STEP))
            row = summarize(method, {0: trial.records.get(0, [])}, nodes)
            if len(row.seconds) > done:
                progress.update(len(row.seconds) - done)
                done = len(row.seconds)
                last_progress = time.monotonic()
            # The first trial may download and tokenize for any time.
            if time.monotonic() - last_progress > _STALL_SECONDS and (done or not sets_length):
                problem = f"it took no step for {_STALL_SECONDS // 60} minutes"
                break
            if done >= fewest:
                rest = 0 if sets_length or method.name == STOCK else (steps - done) * row.step_seconds
                # Its first steps may have been slow, so the forecast counts only after a while.
                if row.seconds[-1] + rest > allowed_seconds and row.seconds[-1] > allowed_seconds / 5:
                    break
    return summarize(method, trial.records, nodes, problem or "")


def _report(comparison: Comparison, output_dir: Path, conditions: str) -> None:
    say("\n".join(["", comparison.format_table(), "", *comparison.give_verdict()]))
    write_json(output_dir / "compare.json", to_jsonable({"conditions": conditions, **comparison.to_json()}))
    comparison.plot(output_dir / "compare.png")
    say(f"\nThe plot, the figures and the script's output are in {output_dir}.")
