"""Other libraries' trainers and models under ``hf-decentral launch``, compared with stock DDP.

``make clients`` runs the ``compare_*.py`` files, whose names keep them out of ``make test-all``. The workers
run ``script.py``, ``tasks.py`` and ``trainers.py``, which use nothing of hf_decentral.

``habits`` has scripts for one GPU, which ``alone.py`` compares with their run alone instead.
"""
