"""The step-time benchmark, the calibration for the planner, and fault drills.

``hf-decentral bench`` and ``hf-decentral calibrate`` begin in :mod:`hf_decentral.tools.bench.app`.
"""
