"""The generated pages are current, and the table of environment variables is complete."""

import difflib
import re
import runpy

import pytest

from hf_decentral.job.config import variables
from hf_decentral.job.config.settings import NAMES
from hf_decentral.launch.remote.agent.environment import DIGEST_FILE
from hf_decentral.launch.settings import make_settings_environment
from tests.manual import ROOT
from tests.sources import INSIDE, TEXTS

SCRIPT = runpy.run_path(str(ROOT / "docsite" / "write_reference.py"))


@pytest.mark.parametrize("page", SCRIPT["PAGES"])
def test_the_generated_page_is_current(page, monkeypatch):
    monkeypatch.setenv("COLUMNS", "37")  # neither may show in a page
    monkeypatch.setenv("DECENTRAL_AVERAGING", "int8")
    stored, current = (ROOT / page).read_text(encoding="utf-8"), SCRIPT["PAGES"][page]()
    if stored != current:
        changes = difflib.unified_diff(stored.splitlines(), current.splitlines(), n=0, lineterm="")
        pytest.fail("\n".join([f"{page} is out of date. Run `{SCRIPT['COMMAND']}`.", *changes]))


def test_the_table_has_exactly_the_variables_that_the_package_uses():
    texts = [*(TEXTS[path] for path in INSIDE), (ROOT / "startup/hf_decentral_startup.py").read_text("utf-8")]
    used = {name for text in texts for name in re.findall(r"\b(?:HF_)?DECENTRAL_[A-Z]\w*", text)}
    listing = TEXTS[ROOT / "hf_decentral/job/config/variables.py"]
    elsewhere = "".join(text for text in texts if text is not listing)
    listed = {*variables.PUBLIC, *variables.INTERNAL}
    settings = set(map(variables.get_setting_variable, NAMES))
    missing = (used | make_settings_environment({}).keys()) - listed - settings - {DIGEST_FILE}
    assert not missing, "list these in hf_decentral/job/config/variables.py"
    assert not listed.difference(re.findall(r"\w+", elsewhere))
    assert not variables.PUBLIC.keys() & variables.INTERNAL.keys()


def test_the_manual_offers_no_internal_variable():
    pages = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]
    text = "".join(page.read_text(encoding="utf-8") for page in pages)
    assert not [name for name in variables.INTERNAL if f"{name}=" in text]
