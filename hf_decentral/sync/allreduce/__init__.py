"""The mean of gradients between hosts (read mean.py first), and its look-ahead."""
