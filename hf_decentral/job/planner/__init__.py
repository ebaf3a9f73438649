"""Predict step times on a measured or assumed cluster, and choose the fastest synchronization method.

It serves ``hf-decentral plan`` and the simulator, but also a running job: ``method="auto"``,
``topology="auto"`` and streamed gossip choose by it.

The main modules::

    calibration.py   measures a cluster, which measured.py describes; assumed.py takes nominal figures
    models.py        counts the trained parameters of a named model
    job.py           adds the run: its length, optimizer, sharding and memory
    iteration.py     simulates the duration of a step (clock.py, links.py)
    predict.py       predicts each candidate's step time, and takes its step ratio from step_ratios.py
    planning.py      predicts the choice of auto, or ranks named methods (launch_file.py, scaling.py)
    verdict.py       compares that one with the fastest setup without this package
    ddp_wait.py      gives DDP's predicted step to the verdicts of experiments and to a run's report
    stream.py        fits streamed gossip to a link and a step time
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from hf_decentral.utils.lazy import make_lazy_getattr

if TYPE_CHECKING:
    from hf_decentral.job.planner.cluster import Cluster
    from hf_decentral.job.planner.planning import plan
    from hf_decentral.job.planner.predict import Prediction

__all__ = ["Cluster", "Prediction", "plan"]

__getattr__ = make_lazy_getattr(
    __name__,
    {
        "Cluster": "cluster",
        "Prediction": "predict",
        "plan": "planning",
    },
)
