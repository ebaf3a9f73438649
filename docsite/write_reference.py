"""Generate the manual's reference pages from the code: commands, settings, variables and the Python API.

    python docsite/write_reference.py

Commands and settings come from the dataclasses that declare them, not from rendered help. The Python API is
read from the source text, without importing it. So the pages do not depend on the terminal, the machine, or
the versions of Python and the libraries.
"""

from __future__ import annotations

import ast
import os
import re
import textwrap
from collections.abc import Iterator
from dataclasses import MISSING, Field, fields
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple, get_args, get_type_hints
from unittest.mock import patch

ROOT = Path(__file__).resolve().parents[1]
COMMAND = "python docsite/write_reference.py"
NOTICE = f"<!-- Generated from the code. Do not edit; run `{COMMAND}`. -->"
WIDTH, CODE_WIDTH = 160, 88
FLAG_OR_VARIABLE = re.compile(
    r"(?<![\w-])(--[a-z][\w-]*(?: \d+(?:\.\d+)?\b(?!,\d))?|(?:HF_)?DECENTRAL_[\w=]*)"
)
METAVARS = {bool: "", int: "N", float: "NUMBER", str: "TEXT"}

# A command that shares many flags with an earlier one, and that command.
SHARES_FLAGS_WITH = {"bench": "calibrate"}
# The page that explains each setting, relative to docs/reference/settings.md.
SETTING_GUIDES = {
    "method": "[The method](#the-method)",
    "topology": "[Topologies](../methods/gossip.md#choosing-a-topology)",
    "averaging": "[Formats](../methods/compression.md#the-formats)",
    "balance": "[Sharing a batch](../rented/balance.md)",
    "balance_loss": "[Custom losses](../rented/balance.md#custom-losses)",
    "same_batch": "[Keeping the batch](../rented/balance.md#the-same-batch-as-alone)",
    "script_seed": "[Seeds](../rented/single_gpu_scripts.md#seeds)",
    "look_ahead": "[Looking ahead](../methods/compression.md#looking-ahead)",
    "hosts": "[Machines](#machines)",
    "accum": "[AccumAdam](../methods/accumadam.md)",
    "horizon": "[The horizon](../methods/accumadam.md#the-horizon)",
    "algorithm": "[Algorithms](../methods/algorithms.md)",
    "cluster": "[Automatic topology](#automatic-topology)",
    "lighthouse": "[Without the launcher](../rented/fault_tolerance.md#without-the-launcher)",
}
# The methods and properties to show. A name without an underscore is not public for that reason alone.
MEMBERS = {
    "DecentralizedPlugin": (
        "attach optimizer default_optimizer averaged average_parameters distance gather mean shard batches "
        "steps balance exit_if_preempted workers processes gossips publishes sent_bytes waited_seconds "
        "handler"
    ),
    "SyncHandler": "gather mean",
    "DecentralizedTrainer": "train",
    "QuantizedAllReduce": "attach state_dict load_state_dict close sent_bytes waited_seconds",
    "Gossip": (
        "averaged average_parameters distance catch_up apply_pending_exchange postpone_exchange remove "
        "state_dict load_state_dict"
    ),
    "PretrainingHarness": (
        "fill_data_cache set_up_process choose_plugin_settings open_run allow_slow_hosts make_batches "
        "fit_schedule_to_time_limit prepare steps track_step log_and_save save_model finish"
    ),
    "TranslationHarness": (
        "from_command_line allow_slow_hosts print_preparation prepare attach summarize_training "
        "average_last_checkpoints compute_validation_loss translate_and_score finish"
    ),
    "TranslationFlags": "has_wordnet",
    "BaseTranslationTrainer": (
        "build_sampler compute_training_loss build_schedule compute_scores batch_tokens"
    ),
    "TextData": "make_train_batches make_validation_batches",
    "Topology": "rounds",
    "TokenBudgetBatchSampler": "set_epoch",
}


def to_markdown(text: str) -> str:
    """Return a paragraph of help or of a docstring as one line of Markdown."""
    text = " ".join(text.split()).replace("``", "`")
    text = re.sub(r":\w+:`~[\w.]*\.(\w+)`", r"`\1`", text)
    parts = re.sub(r":(?:class|func|meth|data|mod|attr):`", "`", text).split("`")
    for index in range(0, len(parts), 2):  # those outside code spans
        prose = re.sub(r"([*<|]|\[(?=[^\]]*\]\())", r"\\\1", parts[index])
        parts[index] = FLAG_OR_VARIABLE.sub(r"`\1`", prose)
    return "`".join(parts)


def wrap(line: str, first: str = "") -> str:
    """Wrap a line of Markdown, which begins with the list marker ``first``."""
    line = re.sub(r" (?=(?:[-+>#=]+|\d+[.)])(?: |$))", "\0", line)  # these would start a block
    indents = {"initial_indent": first, "subsequent_indent": " " * len(first)}
    wrapped = textwrap.fill(line, WIDTH, break_long_words=False, break_on_hyphens=False, **indents)
    return wrapped.replace("\0", " ")


def fence(language: str, code: str) -> str:
    return f"```{language}\n{code}\n```"


def join_blocks(title: str, *blocks: str) -> str:
    return "\n\n".join([f"# {title}", NOTICE, *filter(None, blocks)]) + "\n"


def format_value(value: Any) -> str:
    """Return a default as a user would type it."""
    if isinstance(value, bool):
        return str(value).lower()
    return value.as_posix() if isinstance(value, Path) else str(value).removesuffix(".0")


def describe_command_text(docstring: str) -> Iterator[str]:
    """Yield a command's help as Markdown, with its examples in code blocks."""
    for paragraph in docstring.replace("For example: hf-", "For example:\n\nhf-").split("\n\n"):
        line = " ".join(paragraph.split())
        if line.startswith("hf-decentral "):
            lines = textwrap.wrap(re.sub(" (?!--)", "\0", line), CODE_WIDTH, break_on_hyphens=False)
            yield fence("bash", " \\\n    ".join(lines).replace("\0", " "))
        else:
            yield wrap(to_markdown(line))


def spell_flag(field: Field[Any], hint: Any) -> str:
    """Return a flag with a placeholder for its value, or the placeholder of a positional argument."""
    metadata = field.metadata
    if metadata.get("positional"):
        return metadata.get("metavar", field.name.upper())
    placeholder = "FOLDER" if hint is Path else "FILE" if Path in get_args(hint) else "TEXT"
    placeholder = next((METAVARS[kind] for kind in (hint, *get_args(hint)) if kind in METAVARS), placeholder)
    flag = metadata.get("flag", f"--{field.name.replace('_', '-')}")
    flags = ", ".join(filter(None, [metadata.get("short"), flag]))
    return f"{flags} {metadata.get('metavar', placeholder)}".strip()


def describe_flag(field: Field[Any], hint: Any) -> str:
    text, default = to_markdown(field.metadata["help"]), field.metadata.get("show_default", field.default)
    is_positional = field.metadata.get("positional")
    if not is_positional and default is not False and default not in (MISSING, None, ""):
        text += f" Default: `{format_value(default)}`."
    if not is_positional and list[str] in get_args(hint):
        text += " Can be repeated."
    return wrap(f"`{spell_flag(field, hint)}`: {text}", "- ")


def describe_flags(command: Any) -> set[str]:
    hints = get_type_hints(command)
    shown = [field for field in fields(command) if field.metadata and not field.metadata.get("hidden")]
    return {describe_flag(field, hints[field.name]) for field in shown}


def describe_command(name: str, callbacks: dict[str, Any]) -> Iterator[str]:
    """Yield the section of one command, with its flags in the groups of its help."""
    callback, earlier = callbacks[name], SHARES_FLAGS_WITH.get(name)
    described = describe_flags(callbacks[earlier].command_class) if earlier else set()
    command, hints = callback.command_class, get_type_hints(callback.command_class)
    panels: dict[str, list[str]] = {"Arguments": [], "Options": []}
    arguments, shared = [], []
    for field in filter(lambda field: field.metadata, fields(command)):
        if field.metadata.get("positional"):
            word = spell_flag(field, hints[field.name])
            if word != "ID":  # the page's introduction explains it
                panels["Arguments"].append(describe_flag(field, hints[field.name]))
            arguments.append(word if field.default is MISSING or word.startswith("[") else f"[{word}]")
        elif field.metadata.get("hidden"):
            continue
        elif describe_flag(field, hints[field.name]) in described:
            shared.append(f"`{spell_flag(field, hints[field.name]).split()[0]}`")
        else:
            panel = field.metadata.get("rich_help_panel", "Options")
            panels.setdefault(panel, []).append(describe_flag(field, hints[field.name]))
    yield f"## {name}"
    yield fence("text", f"hf-decentral {name} {callback.usage or ' '.join(['[OPTIONS]', *arguments])}")
    yield from describe_command_text(command.__doc__)
    for title, items in panels.items():
        if items:
            yield from (f"**{to_markdown(title)}**", "\n".join(items))
    if shared:
        yield wrap(f"It also takes these flags of [{earlier}](#{earlier}): {', '.join(shared)}.")


def build_commands_page() -> str:
    from hf_decentral.cli.app import HELP_PANELS, VERBS, build_app

    app = build_app()
    commands = {info.name: info.callback for info in app.registered_commands}
    for group in app.registered_groups:
        for info in group.typer_instance.registered_commands:
            commands[f"{group.name} {info.name}"] = info.callback

    def list_names(verbs: tuple[str, ...]) -> list[str]:
        return [name for verb in verbs for name in commands if name.split()[0] == verb]

    index = []
    for title, verbs in HELP_PANELS.items():
        links = ", ".join(f"[{name}](#{name.replace(' ', '-')})" for name in list_names(verbs))
        index.append(wrap(f"{title}: {links}", "- "))
    introduction = (
        "This page has the `--help` text of every command. Flags take hyphens or underscores, so "
        "`--output-dir` and `--output_dir` are the same. `--version`, given without a command, prints the "
        "versions of this package and its libraries. `ID` is a run's id, as `hf-decentral status` lists it. "
        "[The glossary](glossary.md) explains the terms."
    )
    sections = [block for name in list_names(VERBS) for block in describe_command(name, commands)]
    return join_blocks("Commands", wrap(introduction), "\n".join(index), *sections)


def build_settings_page() -> str:
    """Return the page of settings with its table replaced. The text around the table is written by hand."""
    from hf_decentral.job.config import sources
    from hf_decentral.job.config.settings import FIELDS
    from hf_decentral.launch.settings import make_settings_environment
    from hf_decentral.utils.network import JOIN_TIMEOUT

    with (
        patch.dict(os.environ, make_settings_environment({}), clear=True),
        patch.object(sources, "find_launcher_config", lambda: None),
    ):
        launched = sources.default_to_all_reduce(sources.resolve_settings({}))
    rows = ["| Setting | Default | With `launch` | Meaning |", "|---|---|---|---|"]
    for name in dict.fromkeys([*SETTING_GUIDES, *FIELDS]):
        field, changed = FIELDS[name], getattr(launched, name)
        default = JOIN_TIMEOUT if name == "join_timeout" else field.default  # it is applied later
        values = default, None if changed == field.default else changed
        cells = " | ".join("" if value is None else f"`{format_value(value)}`" for value in values)
        guide = f" See: {SETTING_GUIDES[name]}." if name in SETTING_GUIDES else ""
        rows.append(f"| `{name}` | {cells} | {to_markdown(field.metadata['help'])}{guide} |")
    page = (ROOT / "docs" / "reference/settings.md").read_text(encoding="utf-8")
    return re.sub(
        r"^\| Setting \| Default \|.*\n(?:\|.*\n)+", lambda _: "\n".join(rows) + "\n", page, flags=re.M
    )


def build_variables_page() -> str:
    from hf_decentral.job.config import variables

    return join_blocks(
        "Environment variables",
        "Put a variable before the command, as in `HF_DECENTRAL_RESUME=auto accelerate launch train.py`.",
        "## Public variables",
        "\n".join(wrap(f"`{name}`: {meaning}", "- ") for name, meaning in variables.PUBLIC.items()),
        "## Variables of the settings",
        wrap(
            "Every [setting](settings.md) has a public variable: `DECENTRAL_` and its name in capitals, "
            f"such as `{variables.get_setting_variable('method')}` for `method`. An "
            "argument in the script overrides it, and an empty value counts as not given. An unknown name "
            "that begins with `DECENTRAL_` is an error."
        ),
        "## Internal variables",
        wrap(
            "The package sets further variables for its own processes, which "
            "`hf_decentral/job/config/variables.py` describes. Do not set or read them: any release may "
            "change them."
        ),
    )


class Definition(NamedTuple):
    """A class, function or assignment, with its module and its docstring."""

    module: str
    node: Any
    docstring: str


@cache
def read_statements(module: str) -> list[ast.stmt]:
    """Return a module's statements, including those under ``if TYPE_CHECKING``."""
    path = ROOT.joinpath(*module.split("."))
    path = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
    body = ast.parse(path.read_text(encoding="utf-8")).body
    return [inner for node in body for inner in (node.body if isinstance(node, ast.If) else [node])]


def find_definition(module: str, name: str) -> Definition | None:
    """Follow imports and aliases to a name's definition. Return None for a module or a library's name."""
    statements = read_statements(module)
    for node, following in zip(statements, [*statements[1:], None], strict=True):
        if isinstance(node, ast.ClassDef | ast.FunctionDef) and node.name == name:
            if "overload" not in map(ast.unparse, node.decorator_list):
                return Definition(module, node, ast.get_docstring(node) or "")
        elif isinstance(node, ast.ImportFrom):
            for alias in node.names:
                if (alias.asname or alias.name) == name:
                    is_ours = node.module.startswith("hf_decentral") and node.module != module
                    return find_definition(node.module, alias.name) if is_ours else None
        elif isinstance(node, ast.Assign | ast.AnnAssign) and get_assigned_name(node) == name:
            if isinstance(node.value, ast.Name) and (target := find_definition(module, node.value.id)):
                return target
            is_docstring = isinstance(following, ast.Expr) and isinstance(following.value, ast.Constant)
            return Definition(module, node, following.value.value if is_docstring else "")
    return None


def get_assigned_name(node: ast.Assign | ast.AnnAssign) -> str:
    return ast.unparse(node.targets[0] if isinstance(node, ast.Assign) else node.target)


def list_class_statements(definition: Definition) -> list[ast.stmt]:
    """Return the statements of a class, followed by those of its bases in this package."""
    bases = [find_definition(definition.module, ast.unparse(base)) for base in definition.node.bases]
    classes = [base for base in bases if base and isinstance(base.node, ast.ClassDef)]
    return [*definition.node.body, *(node for base in classes for node in list_class_statements(base))]


def find_method(definition: Definition, name: str) -> ast.FunctionDef | None:
    methods = [node for node in list_class_statements(definition) if isinstance(node, ast.FunctionDef)]
    return next((method for method in methods if method.name == name), None)


def get_method(definition: Definition, name: str) -> ast.FunctionDef:
    method = find_method(definition, name)
    if method is None:
        raise SystemExit(f"{definition.node.name} has no method or property {name}: correct MEMBERS.")
    return method


def format_parameter(name: str, annotation: ast.expr | None, default: ast.expr | None) -> str:
    text = name if annotation is None else f"{name}: {ast.unparse(annotation)}"
    if default is None:
        return text
    is_simple = not isinstance(default, ast.Call | ast.Lambda)
    return f"{text} = {ast.unparse(default) if is_simple else '...'}"


def list_parameters(function: ast.FunctionDef) -> list[str]:
    given = function.args
    positional = [*given.posonlyargs, *given.args]
    defaults = [*[None] * (len(positional) - len(given.defaults)), *given.defaults]
    named = [(item.arg, item.annotation, default) for item, default in zip(positional, defaults, strict=True)]
    if given.vararg or given.kwonlyargs:
        named.append((f"*{given.vararg.arg if given.vararg else ''}", None, None))
    for item, default in zip(given.kwonlyargs, given.kw_defaults, strict=True):
        named.append((item.arg, item.annotation, default))
    if given.kwarg:
        named.append((f"**{given.kwarg.arg}", None, None))
    return [format_parameter(*parts) for parts in named if parts[0] not in ("self", "cls")]


def format_call(head: str, parameters: list[str], tail: str = "") -> str:
    line = f"{head}({', '.join(parameters)}){tail}"
    if len(line) > CODE_WIDTH:
        line = "".join([f"{head}(\n", *(f"    {parameter},\n" for parameter in parameters), f"){tail}"])
    return fence("python", line)


def format_function(node: ast.FunctionDef) -> str:
    decorators = "".join(map(ast.unparse, node.decorator_list))
    returned = ast.unparse(node.returns) if node.returns else "Any"
    if "property" in decorators:
        return fence("python", f"{node.name}: {returned}")
    if "contextmanager" in decorators:
        returned = returned.replace("Iterator", "ContextManager", 1)
    return format_call(f"def {node.name}", list_parameters(node), f" -> {returned}")


def format_class(definition: Definition) -> str:
    """Return the signature of a class's constructor, or else its fields or its bases."""
    node, constructor = definition.node, find_method(definition, "__init__")
    if constructor and (constructor in node.body or not node.name.endswith("Error")):
        return format_call(f"class {node.name}", list_parameters(constructor))
    attributes = [
        format_parameter(get_assigned_name(item), item.annotation, item.value)
        for item in node.body
        if isinstance(item, ast.AnnAssign) and not get_assigned_name(item).startswith("_")
    ]
    bases = list(map(ast.unparse, node.bases))
    is_record = not bases or bases == ["NamedTuple"]
    return format_call(f"class {node.name}", attributes if is_record else bases)


def describe_docstring(docstring: str) -> Iterator[str]:
    """Yield a docstring in Google's style as blocks of Markdown."""
    for paragraph in re.split(r"\n\n+(?=\S)|(?<![:\n])\n\n+(?= {4})", docstring):
        head, _, rest = paragraph.partition("\n")
        if head in ("Args:", "Attributes:", "Raises:"):
            items = [item.partition(": ") for item in re.split(r"\n(?=\S)", textwrap.dedent(rest))]
            yield f"**{head[:-1].replace('Args', 'Arguments')}**"
            yield "\n".join(wrap(f"`{name}`: {to_markdown(text)}", "- ") for name, _, text in items)
        elif head in ("Returns:", "Yields:"):
            yield wrap(f"**{head}** {to_markdown(rest)}")
        elif head.startswith("1. "):
            items = [item.partition(" ") for item in re.split(r"\n(?=\d+\. )", paragraph)]
            yield "\n".join(wrap(to_markdown(text), f"{number} ") for number, _, text in items)
        else:
            prose, *code = re.split(r"(?:^|(?<=:)\n+)(?= {4})", paragraph, maxsplit=1)
            yield wrap(to_markdown(prose.replace("::", ":")))
            yield from (fence("text", textwrap.dedent(block)) for block in code)


def describe_definition(title: str, definition: Definition) -> Iterator[str]:
    node = definition.node
    yield f"### {title}"
    if isinstance(node, ast.FunctionDef):
        yield format_function(node)
    elif isinstance(node, ast.ClassDef):
        if node.name not in ("Gossip", "SyncHandler"):  # their constructors are internal
            yield format_class(definition)
    elif isinstance(node.value, ast.Subscript | ast.BinOp):  # a type's alias
        yield fence("text", f"{get_assigned_name(node)} = {ast.unparse(node.value)}")
    yield from describe_docstring(definition.docstring)
    for name in MEMBERS.get(getattr(node, "name", ""), "").split():
        method = get_method(definition, name)
        yield from (f"#### `{name}`", format_function(method))
        yield from describe_docstring(ast.get_docstring(method) or "")


def summarize_definition(title: str, definition: Definition) -> Iterator[str]:
    """Yield only the first paragraph of a docstring, and the names of a class's members."""
    yield f"### {title}"
    yield wrap(to_markdown(definition.docstring.partition("\n\n")[0]))
    if members := MEMBERS.get(getattr(definition.node, "name", "")):
        names = ", ".join(f"`{get_method(definition, name).name}`" for name in members.split())
        yield wrap(f"Its public members: {names}.")


def list_public_names() -> dict[str, list[tuple[str, str]]]:
    """Return the modules and names that docs/reference/api.md declares public, by its sections."""
    page = (ROOT / "docs" / "reference/api.md").read_text(encoding="utf-8")
    sections = {}
    for heading, text in re.findall(r"^## ([^\n]*)(.*?)(?=^## |\Z)", page, flags=re.M | re.S):
        rows = re.findall(r"^- `(hf_decentral[\w.]*)`: (.*(?:\n  .*)*)", text, flags=re.M)
        if rows:
            sections[heading] = [
                (module, name) for module, names in rows for name in re.findall(r"`(\w+)`", names)
            ]
    return sections


def build_python_page() -> str:
    blocks = []
    for heading, names in list_public_names().items():
        blocks.append(f"## {heading}")
        describe = describe_definition
        if heading.startswith("Building blocks"):
            blocks.append(
                "The two scripts show these names in use, and Python's `help()` has their arguments."
            )
            describe = summarize_definition
        for module, name in names:
            if name in ("__version__", "topology", "averaging"):
                continue  # the two modules are described by their names
            definition = find_definition(module, name)
            if definition is None:
                raise SystemExit(f"api.md lists {name}, which {module} neither defines nor imports.")
            title = f"{module}.{name}".removeprefix("hf_decentral.")
            blocks += describe(f"`{title}`", definition)
        if heading == "Training":
            # A script gets objects of these two classes without importing them.
            handler = find_definition("hf_decentral.sync.handlers.base", "SyncHandler")
            blocks += describe_definition("The gradient-sync handler", handler)
            handle = find_definition("hf_decentral.sync.gossip", "Gossip")
            blocks += describe_definition("The gossip handle", handle)
    introduction = (
        "This page has the signatures and docstrings of the names that [the public API](api.md) lists. "
        "Each path begins with `hf_decentral`. Other names that appear in them are internal. A method marked "
        "*Collective* must be called by every worker, in the same order."
    )
    page = join_blocks("Python API", wrap(introduction), *blocks)
    return re.sub(r"(?<= )docs/(\w+/(\w+\.md))", r"[\2](../\1)", page)


PAGES = {
    "docs/reference/commands.md": build_commands_page,
    "docs/reference/python.md": build_python_page,
    "docs/reference/variables.md": build_variables_page,
    "docs/reference/settings.md": build_settings_page,
}


def main() -> None:
    for name, build in PAGES.items():
        (ROOT / name).write_text(build(), encoding="utf-8")
        print(f"Wrote {name}")


if __name__ == "__main__":
    main()
