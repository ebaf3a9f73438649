"""Under ``same_batch``, adapt what a script for one GPU does before and after ``train()``.

seeds.py      what the script leaves to chance is equal on all workers
resuming.py   and also in a run that the script resumes by itself
role.py       which worker is the first, whose results count
services.py   only that worker uploads to the Hub
gpus.py       each worker sees its GPU as the first (gpu_indices.py)
files.py      the workers of one machine do not damage each other's files
turns.py      for that, the machine's first worker runs ahead
journal.py    and each worker tells the others how far it has come
script.py     applies them
"""
