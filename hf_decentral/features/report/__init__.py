"""Print a run's startup message, a line on its first steps, and the report at its end.

Every run loads it. ``RunReport`` takes the place of the silent ``Report`` of ``plugin/report.py``. It only
reads the run's state, so a run without it trains the same weights::

    run_report.py    ``RunReport`` decides when to print
    run_record.py    ``RunRecord`` measures the steps, and builds the summary
    start_line.py    writes the startup message
    auto_lines.py    writes the few lines that replace it and the report under ``method=auto``
    job_clock.py     times the parts of a step
    summary.py       holds the measurements of all machines, and computes the metrics
    gain.py          compares the steps with the stock job's, which are timed or bounded by their bytes
    final_report.py  writes the line on the first steps, and the report at the end
    advice.py        says what to change if much time goes to anything but computing
"""

from hf_decentral.features.report.run_report import Figures, RunReport, finish_reports

__all__ = ["Figures", "RunReport", "finish_reports"]
