"""Recipes, run folders and comparisons, shared by the scripts, `demo`, `report` and `reproduce`."""
