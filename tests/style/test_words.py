"""Messages, help and docstrings use the field's words, and a function's docstring starts with a verb."""

import ast
import re

from tests.style.sources import PATHS, places

# Each with the term to use instead.
AVOIDED = {
    r"coded|in codes": "quantized, encoded",
    r"hears?|heard|talks?": "receive, communicate",
    r"remembers?|memories|forgetful": "state, stateless",
    r"go(es)? on|anew": "resume, continue, again",
    r"travels?|behind the computing": "is sent, overlapped with compute",
    r"unites?": "average",
    r"mates|witness|testimony|teller|keeper": "shard group, reporter, writer",
    r"See that": "Check",
    r"mend(s|ed)?": "fix",
    r"gives? back": "return",
    r"Dialling": "Reconnecting",
    r"saved after a loss|save on loss": "machine failure",
    r"(results|files that) are not here|folders are here": "downloaded",
}
NOT_A_VERB = re.compile(r"(The|An?|What|Whether|Which|How|Who|Where|As|One|Every|All|True|False|Of|Also)\b")


def test_texts_use_the_fields_terms():
    texts = [(place, n.value) for place, n in places(PATHS, ast.Constant) if " " in str(n.value)]
    anything = re.compile(rf"(?<![\w.`])({'|'.join(AVOIDED)})\b")  # one quick search before the others
    assert not [
        f"{place}: write {better!r} for {found[0]!r}"
        for place, text in texts
        if anything.search(str(text))
        for avoided, better in AVOIDED.items()
        if (found := re.search(rf"(?<![\w.`])({avoided})\b(?![`(]|: )", str(text)))
    ]


def test_docstrings_of_functions_start_with_a_verb():
    assert not [
        f"{place} {node.name}"
        for place, node in places(PATHS, ast.FunctionDef)
        if NOT_A_VERB.match(ast.get_docstring(node) or "")
        and not any("property" in ast.unparse(decorator) for decorator in node.decorator_list)
    ]
