"""Sphinx's configuration for `make docs`, which builds the manual into build/site.

The source folder is the repository's root, so the pages' relative links work as they do on a forge. The pages
hold no directives: the navigation is added to the index while it is read.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent

# Every page but the index, in the order of the sidebar.
NAVIGATION = {
    "Getting started": [
        "README.md",
        "docs/start/installation.md",
        "docs/start/quickstart.md",
        "docs/start/cluster.md",
        "docs/guides/checkpoints.md",
        "docs/guides/troubleshooting.md",
    ],
    "Guides": [
        "docs/guides/compare.md",
        "docs/guides/your_script.md",
        "docs/guides/reproducing.md",
        "docs/guides/choosing.md",
        "docs/start/slurm.md",
        "docs/guides/slow_links.md",
        "docs/guides/gpus.md",
    ],
    "Methods": [
        "docs/methods/gossip.md",
        "docs/methods/accumadam.md",
        "docs/methods/compression.md",
        "docs/methods/algorithms.md",
    ],
    "Rented machines": [
        "docs/rented/two_machines.md",
        "docs/rented/launch.md",
        "docs/rented/files_packages_secrets.md",
        "docs/rented/runs.md",
        "docs/rented/fault_tolerance.md",
        "docs/rented/balance.md",
        "docs/rented/single_gpu_scripts.md",
    ],
    "Reference": [
        "docs/reference/settings.md",
        "docs/reference/variables.md",
        "docs/reference/commands.md",
        "docs/reference/reproduce.md",
        "docs/reference/api.md",
        "docs/reference/python.md",
        "docs/reference/ddp_nodes.md",
        "docs/reference/fsdp.md",
        "docs/reference/memory.md",
        "docs/reference/other_libraries.md",
        "docs/reference/combinations.md",
        "docs/reference/planner.md",
        "docs/reference/report.md",
        "docs/reference/metrics.md",
        "docs/reference/files.md",
        "docs/reference/limits.md",
        "docs/reference/results.md",
        "docs/reference/glossary.md",
    ],
    "Detailed rules": [
        "docs/reference/scripts.md",
        "docs/reference/checkpoints.md",
        "docs/reference/failures.md",
        "docs/reference/nccl.md",
    ],
    "Development": [
        "docs/architecture.md",
        "CONTRIBUTING.md",
        "benchmarks/README.md",
        "benchmarks/RESULTS.md",
        "CHANGELOG.md",
    ],
}
# Other pages appear under their headings.
TITLES = {"README.md": "Overview"}

project = "hf-decentral"
release = re.findall(r'__version__ = "(.*)"', (ROOT / "hf_decentral" / "__init__.py").read_text("utf-8"))[0]
extensions = ["myst_parser"]
root_doc = "docs/index"
# A page under docs/ that the navigation lacks is read too, so that the build fails on it.
include_patterns = ["docs/**.md", *(page for pages in NAVIGATION.values() for page in pages)]
exclude_patterns = [".*", "build", "dist", "hf_decentral", "runs", "tests"]  # not worth searching

myst_heading_anchors = 6  # anchors as the forges make them
smartquotes = False  # they would turn the two hyphens of a flag into a dash
highlight_language = "text"
suppress_warnings = ["misc.highlighting_failure"]  # an example may be a fragment

html_theme = "furo"
html_title = f"{project} {release}"
html_static_path = ["static"]
html_css_files = ["site.css"]
html_extra_path = ["index.html"]  # leads to docs/index.html
html_copy_source = False
html_show_copyright = False
html_use_index = False


def add_navigation(app: Any, name: str, source: list[str]) -> None:
    """Append a hidden table of contents for each kind of page to the index."""
    if name != root_doc:
        return
    for caption, pages in NAVIGATION.items():
        entries = [f"{TITLES[page]} </{page}>" if page in TITLES else f"/{page}" for page in pages]
        source[0] += "\n".join(["\n```{toctree}", ":hidden:", f":caption: {caption}\n", *entries, "```\n"])


def setup(app: Any) -> None:
    """Register the navigation with Sphinx."""
    app.connect("source-read", add_navigation)
