"""The tools behind the commands and the training scripts. The core imports none of them."""
