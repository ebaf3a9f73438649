"""``hf-decentral launch --setup``: give the ``--ssh`` machines this one's files and packages.

folder.py, inputs.py, packages.py, wheels.py    what a machine should have
plan.py                                         what it lacks of that; ``remote/agent/`` tells what it has
setup.py, copying.py                            print the plan, and carry it out
"""
