"""Simulate thousands of workers in one process, with the optimizers and topologies of real training."""

from __future__ import annotations

from typing import TYPE_CHECKING

from hf_decentral.utils.lazy import make_lazy_getattr

if TYPE_CHECKING:
    from hf_decentral.tools.simulator.base import Problem
    from hf_decentral.tools.simulator.engine import simulate
    from hf_decentral.tools.simulator.results import SimulationResult

__all__ = ["Problem", "SimulationResult", "simulate"]

__getattr__ = make_lazy_getattr(
    __name__,
    {
        "Problem": "base",
        "SimulationResult": "results",
        "simulate": "engine",
    },
)
