"""The jobs of LLaMA-Factory, Axolotl and ms-swift that ``compare_frameworks.py`` runs."""
