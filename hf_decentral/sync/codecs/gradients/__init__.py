"""The formats in which All-Reduce sends gradients; formats.py lists them."""
