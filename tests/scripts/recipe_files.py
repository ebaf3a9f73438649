"""Where the recipes are."""

from tests.scripts.launches import ROOT

RECIPES = ROOT / "scripts" / "recipes"
