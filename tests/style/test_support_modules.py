"""What several test modules need stands in a support module."""

import re

from tests.style.sources import ROOT, name

# An import at the start of a line, with its names in brackets or up to the end of the line.
IMPORT = re.compile(r"^ *(?:from|import) tests\b[\w. ]*(?:\([^)]*\)|.*)", flags=re.M)


def find_imported_test_modules(text):
    statements = (re.sub("#.*", "", statement) for statement in IMPORT.findall(text))
    return {module for statement in statements for module in re.findall(r"\btest_\w+", statement)}


def test_every_form_of_import_is_found():
    statements = (
        "from tests.plugin.test_a import helper",
        "    from tests.plugin import loops, test_b as b",
        "from tests.plugin import (\n    loops,\n    test_c,\n)",
        "import tests.plugin.test_d",
        "from tests.plugin.loops import Run  # as in test_e",
    )
    assert find_imported_test_modules("\n".join(statements)) == {"test_a", "test_b", "test_c", "test_d"}


def test_no_module_imports_from_a_test_module():
    found = {
        name(path): modules
        for path in (ROOT / "tests").rglob("*.py")
        if (modules := find_imported_test_modules(path.read_text(encoding="utf-8")))
    }
    assert not found, "move what they share into a module that is named for what it holds"
