"""Restart a script through ``hf_decentral.run``, or let it run as written.

It is restarted if it has ``--optim accumadam``, a launcher's settings, or a Trainer that is to resume.
"""

from __future__ import annotations

import atexit
import os
import re
import sys
from collections.abc import Sequence
from importlib import import_module
from pathlib import Path

from hf_decentral.hook.command import (
    PythonCommand,
    find_optim_flag,
    is_source_or_module,
    parse_python_command,
)
from hf_decentral.hook.launcher import is_spawned_by_training_script
from hf_decentral.hook.marker import mark_as_training_process, mark_worker, read_marker
from hf_decentral.hook.settings import (
    RESUME_VARIABLE,
    find_setting_sources,
    has_optim_setting,
    is_deepspeed_runner,
    is_task_of_srun_or_mpirun,
    list_method_variables,
    pack_settings_for_nodes,
    unpack_forwarded_settings,
)
from hf_decentral.hook.source import (
    ACCUMADAM_NAMES,
    needs_accumadam,
    script_already_uses_decentral,
    uses_stock_trainer,
)

SWITCH = "HF_DECENTRAL_AUTORUN"
_LAUNCHER_OR_TOOL_PATTERN = re.compile(
    r"(?:hf.decentral|accelerate|deepspeed|torchrun|torch\.distributed|pip3?)(?:$|\.(?!py$))"
)


def _is_hook_disabled() -> bool:
    return os.environ.get(SWITCH, "").lower() in ("0", "false", "no", "off")


def build_reexec_arguments(argv: Sequence[str]) -> list[str] | None:
    """Return the interpreter arguments that restart this process through ``hf_decentral.run``.

    Return None if the process should run as written.
    """
    if _is_hook_disabled():
        return None
    command = parse_python_command(argv)
    if command is not None and is_deepspeed_runner(command):
        pack_settings_for_nodes()
        return None
    unpack_forwarded_settings()
    if command is None or _LAUNCHER_OR_TOOL_PATTERN.match(Path(command.program).name):
        return None

    # A marker means that another script of this worker has started the process, or become it by exec.
    marker = read_marker()
    is_child_of_training_process = marker is not None and marker.holds_rank and marker.pid != os.getpid()
    if is_child_of_training_process:
        return None

    parent_options = None if marker is None else marker.options
    is_started_by_patched_script = parent_options is not None
    if is_started_by_patched_script:
        should_restart = _should_inherit_patches(command)
    else:
        should_restart = _do_settings_require_restart(command) or _does_resume_require_restart(command)
    if not should_restart:
        return None

    options = [f"--{name}={value}" for name, value in (parent_options or {}).items()]
    return [*command.flags, "-m", "hf_decentral.run", *options, *command.program_words, *command.arguments]


def _should_inherit_patches(command: PythonCommand) -> bool:
    """Return whether a program that a patched script has started is patched too, since it may be the one
    that trains. A script that sets up its own training is marked in the environment instead.
    """
    if not is_source_or_module(command):
        return False
    if not _needs_patches_regardless_of_script([]) and script_already_uses_decentral(command):
        _mark_as_unpatched_training_process()
        return False
    return True


def _do_settings_require_restart(command: PythonCommand) -> bool:
    """Return whether this worker has settings, or ``--optim accumadam``, that only the patches can apply.

    A script that is left to read its settings itself is marked in the environment.
    """
    # A task's shell also runs commands such as `hf download`, and launchers such as `trl`.
    is_command = not (command.is_module or command.program.endswith(".py"))
    requires_restart = {} if is_command and is_task_of_srun_or_mpirun() else find_setting_sources()
    if needs_accumadam(command):
        requires_restart["--optim"] = True
    sources = list(requires_restart)
    if not sources:
        return False

    if not _needs_patches_regardless_of_script(sources) and script_already_uses_decentral(command):
        _mark_as_unpatched_training_process()
        return False

    has_only_minor_settings = not any(requires_restart.values())
    if has_only_minor_settings or _is_packed(command):
        mark_worker(None)
        return False

    if is_spawned_by_training_script(command):
        sys.stderr.write(
            "hf_decentral: the DECENTRAL_* settings are not used, since the script starts its own workers. "
            f"Start it with `python -m hf_decentral.run {' '.join(command.program_words)}`.\n"
        )
        return False
    return True


def _is_packed(command: PythonCommand) -> bool:
    """Return whether a program is a folder, an archive or bytecode, which only Python itself can run."""
    return os.path.exists(command.program) and not is_source_or_module(command)


def _does_resume_require_restart(command: PythonCommand) -> bool:
    """Return whether the process is asked to resume, and has a Trainer that only the patches can resume."""
    if not os.environ.get(RESUME_VARIABLE) or not is_source_or_module(command):
        return False
    is_spawned_worker = "LOCAL_RANK" in os.environ and is_spawned_by_training_script(command)
    return not is_spawned_worker and uses_stock_trainer(command)


def _needs_patches_regardless_of_script(setting_sources: Sequence[str]) -> bool:
    """Return whether even a script that sets up its own training must be patched.

    Only the patches connect it to the network of ``hf-decentral launch``, or apply the ``optim`` setting.
    """
    is_under_our_launcher = "HF_DECENTRAL_LAUNCH" in os.environ
    return is_under_our_launcher or any(has_optim_setting(source) for source in setting_sources)


def _mark_as_unpatched_training_process() -> None:
    mark_worker(None)
    mark_as_training_process(True)


def _warn_if_settings_unread(sources: Sequence[str]) -> None:
    """Warn at the end of a script that ran as written, unless it has read the settings or has failed."""
    was_read = getattr(sys.modules.get("hf_decentral.job.config.sources"), "has_resolved_settings", False)
    has_failed = hasattr(sys, "last_value")
    asks_for_help = "-h" in sys.argv or "--help" in sys.argv
    if was_read or has_failed or asks_for_help:
        return
    sys.stderr.write(
        f"hf_decentral: the script ran as written, and did not read the settings in {', '.join(sources)}. "
        "To apply them, put `-m hf_decentral.run` before the script's name.\n"
    )


def _warn_if_trained_without_launcher(variables: Sequence[str]) -> None:
    """Warn at the end of a process that no launcher has started, if it has set up a training."""
    state = getattr(sys.modules.get("accelerate.state"), "PartialState", None)
    if getattr(state, "_shared_state", None) and read_marker() is None:
        _warn_if_settings_unread(variables)


def describe_misspelt_optim(arguments: Sequence[str]) -> str:
    """Return a hint if ``--optim`` is nearly our optimizer's name. The script may still know that name."""
    optim = find_optim_flag(arguments)
    if not optim or optim.lower() in ACCUMADAM_NAMES or _is_hook_disabled():
        return ""
    from difflib import get_close_matches

    similar_names = get_close_matches(optim.lower(), ACCUMADAM_NAMES, n=1, cutoff=0.8)
    if not similar_names:
        return ""
    return f"hf_decentral: --optim {optim} is not one of our optimizers. Did you mean {similar_names[0]}?\n"


class _TrainingImportWatcher:
    """An import finder that finds nothing. It guards the request to resume once a process may train."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        if name in ("accelerate", "transformers") and self in sys.meta_path:
            sys.meta_path.remove(self)
            import_module("hf_decentral.script_patches.unpatched").guard_resume_request()


def _is_launcher_or_tool() -> bool:
    command = parse_python_command(sys.orig_argv[1:])
    return command is not None and bool(_LAUNCHER_OR_TOOL_PATTERN.match(Path(command.program).name))


def _may_ignore_resume_request() -> bool:
    """Return whether a process that runs as written is asked to resume, should it train."""
    if not os.environ.get(RESUME_VARIABLE) or _is_hook_disabled():
        return False
    if _is_launcher_or_tool():
        return False
    marker = read_marker()
    return marker is None or not marker.holds_rank or marker.pid == os.getpid()


def run_hook() -> None:
    """Restart this process if its script needs the patches; else watch for settings that it ignores."""
    had_marker = read_marker() is not None
    reexec_arguments = build_reexec_arguments(sys.orig_argv[1:])
    if reexec_arguments:
        os.execv(sys.executable, [sys.executable, *reexec_arguments])

    # The script runs as written.
    if _may_ignore_resume_request():
        sys.meta_path.insert(0, _TrainingImportWatcher())
    # Only one worker of each machine prints the messages below.
    if os.environ.get("LOCAL_RANK", "0") not in ("0", "-1"):
        return
    must_read_settings_itself = not had_marker and read_marker() is not None
    if must_read_settings_itself:
        atexit.register(_warn_if_settings_unread, list(find_setting_sources()))
    elif not had_marker and (variables := list_method_variables()) and not _is_launcher_or_tool():
        atexit.register(_warn_if_trained_without_launcher, variables)
    hint = describe_misspelt_optim(sys.orig_argv)
    if hint:
        sys.stderr.write(hint)
        # The hint is repeated at the exit, because argparse's usage text would bury the first one.
        atexit.register(sys.stderr.write, hint)
