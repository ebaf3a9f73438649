"""``hf-decentral launch --setup``: give the ``--ssh`` machines this one's files and packages.

here     folder.py, packages.py, wheels.py    what a machine should have
there    remote/                              what it has, and the calls of uv that add the rest
here     plan.py, machines.py                 the difference: printed, and with --setup carried out
"""
