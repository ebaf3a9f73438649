"""The pages of the documentation: links lead somewhere, Python runs, and tables are complete."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest
from typer.testing import CliRunner

from hf_decentral import averaging, topology
from hf_decentral.cli.app import build_app
from hf_decentral.files import get_docs_page_path

ROOT = Path(__file__).resolve().parent.parent
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
TOPOLOGIES, AVERAGING = (ROOT / "docs" / name for name in ("topologies.md", "averaging.md"))


def anchors(page: Path) -> set[str]:
    """What a link may name behind its #: the headings, as the common forges make them."""
    headings = re.findall(r"^#+ (.*)$", page.read_text(encoding="utf-8"), flags=re.M)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_its_links_lead_somewhere(page: Path) -> None:
    text = re.sub(r"```.*?```", "", page.read_text(encoding="utf-8"), flags=re.S)
    for link in re.findall(r"\]\(([^)\s]+)\)", text):
        if ":" in link:
            continue
        name, _, anchor = link.partition("#")
        target = page.parent / name if name else page
        assert target.exists(), link
        assert not anchor or anchor in anchors(target), link


def test_every_path_that_they_name_is_there() -> None:
    named = {
        path
        for page in PAGES
        for path in re.findall(
            r"(?<![\w/])((?:scripts|accelerate_configs|hf_decentral|docs)/[\w./]*)", page.read_text("utf-8")
        )
    }
    assert len(named) > 30
    # A page may show where a file of the reader's own would stand.
    missing = {path for path in named if not (ROOT / path.rstrip(".")).exists()}
    assert missing <= {"hf_decentral/averaging/part_way.py"}, missing


def test_every_page_that_the_code_cites_is_there() -> None:
    folders = ("hf_decentral", "scripts", "accelerate_configs")
    sources = [path for name in folders for end in ("py", "yaml") for path in (ROOT / name).rglob(f"*.{end}")]
    text = "\n".join(path.read_text(encoding="utf-8") for path in sources)
    cited = set(re.findall(r"(?:docs/|get_manual_path\(.)([\w/]+\.md)", text))
    assert len(cited) > 5
    assert not {name for name in cited if not get_docs_page_path(name).is_file()}


@pytest.mark.parametrize("page", [TOPOLOGIES, AVERAGING], ids=lambda page: page.stem)
def test_its_python_runs(page: Path) -> None:
    blocks = re.findall(r"```python\n(.*?)```", page.read_text(encoding="utf-8"), flags=re.S)
    assert blocks
    for code in blocks:
        exec(compile(code, page.name, "exec"), {"__name__": "page"})


def test_the_commands_about_topologies_run() -> None:
    (block,) = re.findall(r"```bash\n(.*?)```", TOPOLOGIES.read_text(encoding="utf-8"), flags=re.S)
    for command in block.splitlines():
        result = CliRunner().invoke(build_app(), shlex.split(command, comments=True)[1:])
        assert result.exit_code == 0, result.output


def test_every_topology_is_in_both_tables() -> None:
    text = TOPOLOGIES.read_text(encoding="utf-8")
    choice, speed = text.split("## Mixing speed")
    for name in topology.names():
        assert f"| `{name}`" in choice, name
        assert re.search(rf"^\|.*`{name}`.*\|", speed, flags=re.M), name


def test_every_codec_is_in_its_table() -> None:
    text = AVERAGING.read_text(encoding="utf-8").split("## Compressed gossip")[1]
    named = set(re.findall(r"`(\w+)[(`]", "\n".join(re.findall(r"^\|.*$", text, flags=re.M))))
    assert named == {"plain", "bf16", "fp16", "int8", "int4", "top_k", "random_k", "low_rank"}
    assert named <= set(averaging.names())
