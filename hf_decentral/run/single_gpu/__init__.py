"""Under ``same_batch``, adapt what a script for one GPU does before and after ``train()``.

seeds.py      what the script leaves to chance is equal on all workers, and in every run
role.py       which worker is the first, whose results count
services.py   only that worker uploads to the Hub and reports to wandb
files.py      the workers of one machine do not damage each other's files
script.py     applies them
"""
