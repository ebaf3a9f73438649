"""The manual's references lead somewhere, its commands parse, and its tables follow the code."""

from __future__ import annotations

import dataclasses
import re
import runpy
import shlex
from pathlib import Path

import pytest
import typer
from typer.testing import CliRunner

from hf_decentral import averaging, errors
from hf_decentral.cli.app import VERBS, build_app
from hf_decentral.job.config.settings import NAMES, Settings, parse_setting
from hf_decentral.job.config.sources import default_to_all_reduce, resolve_settings
from hf_decentral.launch.settings import make_settings_environment
from hf_decentral.sync.codecs.gradients.formats import ADAPTER_CHOICES, FORMATS
from hf_decentral.trainer.arguments import DecentralizedArguments
from hf_decentral.utils.network import JOIN_TIMEOUT, LIGHTHOUSE_COMM_TIMEOUT
from tests.manual import DOCS, ROOT, make_anchor, read_blocks, read_commands, read_page, read_table

BENCHMARKS = ROOT / "benchmarks"
TESTS_README = ROOT / "tests" / "README.md"
PAGES = [
    ROOT / "README.md",
    *sorted(DOCS.rglob("*.md")),
    ROOT / "CONTRIBUTING.md",
    BENCHMARKS / "RESULTS.md",
    BENCHMARKS / "README.md",
]


def anchors(page: Path) -> set[str]:
    """What a link may name behind its #: the headings, as the common forges make them."""
    headings = re.findall(r"^#+ (.*)$", page.read_text(encoding="utf-8"), flags=re.M)
    return set(map(make_anchor, headings))


@pytest.mark.parametrize(
    "page", [*PAGES, ROOT / "CHANGELOG.md", TESTS_README], ids=lambda page: str(page.relative_to(ROOT))
)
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
            r"(?<![\w/])((?:scripts|benchmarks|docsite|accelerate_configs|hf_decentral|docs)/[\w./]*)",
            page.read_text("utf-8"),
        )
    }
    assert named and not {path for path in named if not (ROOT / path.rstrip(".")).exists()}


@pytest.mark.parametrize(
    "page",
    ["architecture.md", ROOT / "CONTRIBUTING.md", TESTS_README],
    ids=["architecture", "contributing", "tests"],
)
def test_the_modules_that_contributors_are_sent_to_are_there(page: str | Path) -> None:
    named = re.findall(r"`([\w/]+/(?:\w+\.py)?)`", read_page(page))
    assert named and not [
        path for path in named if not ((ROOT / path).exists() or (ROOT / "hf_decentral" / path).exists())
    ]


def test_the_index_links_to_every_page() -> None:
    linked = {"index.md", *re.findall(r"\]\(([^)#\s]+)", read_page("index.md"))}
    assert not {page.relative_to(DOCS).as_posix() for page in DOCS.rglob("*.md")} - linked


def test_the_navigation_of_the_site_has_every_page_once() -> None:
    navigation = runpy.run_path(str(ROOT / "docsite" / "conf.py"))["NAVIGATION"]
    listed = ["docs/index.md", *(page for pages in navigation.values() for page in pages)]
    present = [page.relative_to(ROOT).as_posix() for page in (*PAGES, ROOT / "CHANGELOG.md")]
    assert sorted(listed) == sorted(present), "correct NAVIGATION in docsite/conf.py"


def test_the_index_of_benchmarks_is_complete() -> None:
    listed = re.findall(r"^\| `(\w+\.py)`", read_page(BENCHMARKS / "README.md"), flags=re.M)
    assert sorted(listed) == sorted(path.name for path in BENCHMARKS.glob("*.py"))


def test_every_page_and_section_that_the_code_cites_is_there() -> None:
    folders = ("hf_decentral", "scripts", "benchmarks", "accelerate_configs", "startup", "tests")
    files = [path for name in folders for path in (ROOT / name).rglob("*")]
    files = [path for path in files if path.suffix in (".py", ".yaml", ".sbatch")]
    citation = re.compile(r"""(?:docs/|get_docs_page_path\(.)([\w/]+\.md)(?:#([\w-]+)|, "([^"\n]+)")?""")
    cited = [
        (str(path.relative_to(ROOT)), name, make_anchor(anchor or title))
        for path in (*files, ROOT / "Makefile", ROOT / "pyproject.toml")
        for name, anchor, title in citation.findall(path.read_text(encoding="utf-8"))
    ]
    assert cited and not [
        (source, name, anchor)
        for source, name, anchor in cited
        if not (DOCS / name).is_file() or (anchor and anchor not in anchors(DOCS / name))
    ]


def test_the_guides_start_no_job_with_our_ssh_launcher() -> None:
    pages = [page for section in ("start", "guides", "methods") for page in (DOCS / section).glob("*.md")]
    assert pages and not [
        page.name for page in pages if "decentral launch" in "".join(read_blocks(page, "bash"))
    ]


def test_every_command_accepts_its_flags() -> None:
    app = typer.main.get_command(build_app())
    for page in PAGES:
        assert set(re.findall(r"`hf-decentral (\w+)", read_page(page))) <= set(VERBS), page
    typed = [words for page in PAGES for words in read_commands(page)]
    typed += map(shlex.split, re.findall(r"`hf-decentral (launch .*?)`", read_page("rented/two_machines.md")))
    assert typed
    for verb, *arguments in typed:
        app.commands[verb].make_context(verb, arguments, **app.context_settings)  # parses without running


def test_the_examples_about_topologies_run() -> None:
    [code] = read_blocks("methods/gossip.md", "python")
    exec(code, {"__name__": "page"})
    for words in read_commands("methods/gossip.md"):
        result = CliRunner().invoke(build_app(words[0]), words)
        assert result.exit_code == 0, result.output


def test_the_table_of_settings_has_the_defaults_of_the_code(monkeypatch) -> None:
    for variable, value in make_settings_environment({}).items():
        monkeypatch.setenv(variable, value)
    usual, launched = Settings(), default_to_all_reduce(resolve_settings({}))
    rows = {
        name: cells for names, *cells in read_table("reference/settings.md", "topology") for name in names
    }
    assert set(rows) == set(NAMES)
    applied_later = {"join_timeout": JOIN_TIMEOUT}
    for name, (default, with_launch, _) in rows.items():
        for settings, [shown] in ((usual, default or [None]), (launched, with_launch or default or [None])):
            assert parse_setting(name, shown) == applied_later.get(name, getattr(settings, name)), name
    assert float(rows["comm_timeout"][-1][0]) == LIGHTHOUSE_COMM_TIMEOUT


def read_first_column(page: str, member: str) -> set[str]:
    return {name for names, *_ in read_table(page, member) for name in names}


def test_the_tables_have_every_format_error_and_flag_of_the_trainer() -> None:
    assert read_first_column("methods/compression.md", "int1") == {*FORMATS, *ADAPTER_CHOICES}
    codecs = {name.partition("(")[0] for name in read_first_column("methods/compression.md", "fp16")}
    assert codecs == {"plain", "bf16", "fp16", "int8", "int4", "top_k", "random_k", "low_rank"}
    assert codecs <= set(averaging.names())
    classes = [value for value in vars(errors).values() if isinstance(value, type)]
    raised = {kind.__name__ for kind in classes if errors.DecentralizedError in kind.__mro__[1:]}
    assert read_first_column("guides/troubleshooting.md", "PeerLost") == raised
    flags = {
        f"--{field.name}" for field in dataclasses.fields(DecentralizedArguments) if field.name not in NAMES
    }
    assert flags <= read_first_column("reference/scripts.md", "--optim")
