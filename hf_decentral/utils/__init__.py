"""Small modules that any part of the package may use."""
