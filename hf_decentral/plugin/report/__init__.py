"""Print a run's startup message, its early comparison with the stock job, and the report at its end.

The main modules::

    run_report.py    ``RunReport`` decides when to print
    run_record.py    ``RunRecord`` measures the steps, and builds the summary
    start_line.py    writes the startup message
    auto_lines.py    writes the few lines that replace it under ``method=auto``
    summary.py       holds the measurements of all machines
    figures.py       computes the metrics from them
    early_line.py    writes the comparison after the first steps
    final_report.py  writes the report at the end
    saving.py        writes the one line that replaces it under ``method=auto``
    advice.py        says what to change if the run gains little
    auto_advice.py   says what ``method=auto`` would gain
"""

from hf_decentral.plugin.report.run_report import Figures, RunReport, finish_reports

__all__ = ["Figures", "RunReport", "finish_reports"]
