"""Measure and test machines and links, real or emulated.

The main modules::

    app.py          where ``hf-decentral bench`` and ``hf-decentral calibrate`` begin
    measure.py      the step-time benchmark
    calibrate.py    the calibration for the planner
    doctor.py       the checks of ``hf-decentral doctor``
    namespaces.py   emulates hosts and their network on one machine
"""
