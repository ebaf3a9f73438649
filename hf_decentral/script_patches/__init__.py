"""Run an unmodified Trainer script, Accelerate loop or DDP script with decentralized training.

torchrun --nproc-per-node 4 -m hf_decentral.run train.py --optim accumadam --topology ring

A script with --optim accumadam gets here by itself. So does a worker of torchrun or accelerate launch, if its
launch file or a DECENTRAL_* variable names a topology, averaging or algorithm. If nothing names a topology, a
stock optimizer keeps All-Reduce.

--optim and the settings (--topology, --averaging, --hosts, ...) may also come before SCRIPT. Put them there
if the script has flags of the same names, or rejects them.

Settings follow os.execv and forks such as notebook_launcher's, and Python subprocesses until the worker has
a process group. They do not reach `python -c`, or workers that multiprocessing spawns. gloo and NCCL use the
interface that reaches the other hosts, unless GLOO_SOCKET_IFNAME or NCCL_SOCKET_IFNAME names one.
"""

from __future__ import annotations

import argparse
import logging
import multiprocessing
import os
import runpy
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import cache, partial
from importlib.machinery import SourceFileLoader
from pathlib import Path
from threading import Event
from types import ModuleType
from typing import TYPE_CHECKING, Any

from hf_decentral import features
from hf_decentral.errors import exit_without_traceback
from hf_decentral.hook.command import find_optim_flag
from hf_decentral.hook.marker import WorkerMarker, mark_as_training_process, mark_worker
from hf_decentral.script_patches.deferred import call_after_import, call_when_imports_settle
from hf_decentral.script_patches.failure import record_failure
from hf_decentral.script_patches.lookup import check_script_exists, find_runnable_module_spec
from hf_decentral.script_patches.methods import Method, replace_method
from hf_decentral.script_patches.outputs import declare_saved_paths
from hf_decentral.script_patches.process_groups import patch_process_groups
from hf_decentral.script_patches.trainer_classes import patch_trainer_classes

if TYPE_CHECKING:
    from hf_decentral.script_patches.patches import ScriptPatches


def log_to_stderr() -> None:
    """Send hf_decentral's INFO messages to standard error, unless the script configures logging itself."""
    package_logger = logging.getLogger("hf_decentral")
    handler = logging.StreamHandler()
    handler.addFilter(lambda record: not logging.getLogger().handlers)
    package_logger.addHandler(handler)
    package_logger.setLevel(logging.INFO)


def _parse_args_allowing_decentral_flags(
    original: Method, parser: argparse.ArgumentParser, *args: Any, **kwargs: Any
) -> Any:
    """Parse a script's arguments like ``parse_args``, but accept unknown flags if all are hf_decentral's."""
    parsed, unknown = parser.parse_known_args(*args, **kwargs)
    if unknown:
        from hf_decentral.script_patches.flags import check_flag_values, has_only_decentral_flags

        if not has_only_decentral_flags(unknown):
            return original(parser, *args, **kwargs)  # argparse reports the unknown flags.
        check_flag_values(unknown)
    return parsed


def _patch_argparse() -> list[argparse.ArgumentParser]:
    """Let parsers accept our flags, and return a list that gets each parser that the script uses."""
    parsers: list[argparse.ArgumentParser] = []

    def record_parser(original: Method, parser: argparse.ArgumentParser, *args: Any, **kwargs: Any) -> Any:
        parsers.append(parser)
        return original(parser, *args, **kwargs)

    replace_method(argparse.ArgumentParser, "parse_known_args", record_parser)
    replace_method(argparse.ArgumentParser, "parse_args", _parse_args_allowing_decentral_flags)
    return parsers


def _patch_torch_distributed(has_had_process_group: Event) -> None:
    """Patch the process groups, and mark this process as the one that trains while it has a default group."""

    def update_default_group(original: Method, group: object) -> None:
        original(group)
        mark_as_training_process(group is not None)
        has_had_process_group.set()
        if group is None:
            from hf_decentral.sync.replicas.presence import forget_attendance

            forget_attendance()

    patch_process_groups()
    dist = sys.modules["torch.distributed"]
    if dist.is_available():
        replace_method(dist.distributed_c10d, "_update_default_pg", update_default_group)


def _should_warn_of_unused_settings(marker: WorkerMarker) -> bool:
    """Return False in a subprocess of the worker's script, and in a script whose subprocess has trained."""
    return not marker.is_subprocess and not os.path.exists(marker.receipt)


def _find_script_seed(options: Mapping[str, str]) -> int | None:
    """Return this worker's seed, given the flags before the script's name; None without ``same_batch``."""
    from hf_decentral.job.config.script_seed import HASH_SEED, choose_script_seed
    from hf_decentral.script_patches.flags import read_launch_settings

    return choose_script_seed(read_launch_settings(options), os.environ.get(HASH_SEED, ""))


@contextmanager
def _patch_libraries_for_script(options: Mapping[str, str], script_args: Sequence[str]) -> Iterator[None]:
    """Patch torch, Accelerate and transformers for the script that runs inside this context.

    Each is patched when the script imports it. If the script succeeds, warn of unused settings.
    """
    parsers = _patch_argparse()

    @cache
    def apply_patches_once() -> ScriptPatches:
        from hf_decentral.script_patches.flags import DecentralFlagExtractor
        from hf_decentral.script_patches.patches import ScriptPatches

        # An error becomes a SystemExit, which a `try` around the script's import does not swallow.
        with exit_without_traceback():
            return ScriptPatches(DecentralFlagExtractor(options, script_args, parsers))

    def finish_script() -> None:
        has_imported_torch = "torch" in sys.modules
        if not has_imported_torch and find_optim_flag(script_args) and "LOCAL_RANK" not in os.environ:
            return  # The script has only passed the flag on, for example to torchrun.
        should_warn = _should_warn_of_unused_settings(marker)
        if should_warn or has_imported_torch:
            apply_patches_once().report_and_warn_at_script_end(should_warn)
        if should_warn and not has_had_process_group.is_set():
            with exit_without_traceback():
                apply_patches_once().fail_if_workers_trained_apart()

    marker = mark_worker(options)
    declare_saved_paths()
    _start_processes_by_fork()
    has_had_process_group = Event()
    call_after_import("torch", partial(_patch_torch_distributed, has_had_process_group))
    try:
        seed = _find_script_seed(options)
        with nullcontext() if seed is None else features.adapt_single_gpu_script(seed, options) as single_gpu:
            call_when_imports_settle("torch", apply_patches_once)
            patch_trainer_classes()
            if single_gpu:
                single_gpu.patch_libraries()
            yield
    except SystemExit as system_exit:
        asks_for_help = "-h" in script_args or "--help" in script_args
        if not system_exit.code and not asks_for_help:
            finish_script()
        raise
    except KeyboardInterrupt:  # A Trainer that saves after Ctrl-C raises SystemExit instead.
        if os.environ.get("LOCAL_RANK", "0") == "0":
            sys.stderr.write("The script did not handle Ctrl-C: expect no new checkpoint.\n")
        raise
    else:
        finish_script()
    finally:
        if not marker.is_subprocess:
            with suppress(OSError):
                os.remove(marker.receipt)


def _start_processes_by_fork() -> None:
    """Make ``fork`` the default start method. The script can still choose another.

    The fork server of Python 3.14 would run the script's top level again, without our flags and seeds.
    """
    if sys.platform == "linux":
        multiprocessing.context._default_context._default_context = multiprocessing.get_context("fork")  # type: ignore[attr-defined]


def run_script(path: Path, script_args: Sequence[str], options: Mapping[str, str] | None = None) -> None:
    """Run a script with these arguments in this process, as ``python PATH ARGS`` would.

    Raises:
        LaunchError: there is no such file.
    """
    check_script_exists(str(path))
    with _patch_libraries_for_script(options or {}, script_args):
        execute_as_main(path, script_args)


def execute_as_main(path: Path, script_args: Sequence[str]) -> None:
    """Run a script in this process, as ``python PATH ARGS`` would, with no patch."""
    sys.argv = [str(path), *script_args]
    if not getattr(sys.flags, "safe_path", False):
        sys.path[0] = str(path.resolve().parent)
    # Python makes __file__ absolute and leaves sys.argv[0] as typed; runpy.run_path cannot do both.
    absolute = str(path.absolute())
    loader = SourceFileLoader("__main__", absolute)
    script = ModuleType("__main__")
    vars(script).update(__file__=absolute, __loader__=loader)
    sys.modules["__main__"] = script
    exec(loader.source_to_code(loader.get_data(absolute), absolute), vars(script))


def run_module(name: str, script_args: Sequence[str], options: Mapping[str, str] | None = None) -> None:
    """Run a module with these arguments in this process, as ``python -m NAME ARGS`` would.

    Raises:
        LaunchError: there is no such module.
    """
    find_runnable_module_spec(name)
    with _patch_libraries_for_script(options or {}, script_args):
        sys.argv = [name, *script_args]
        runpy.run_module(name, run_name="__main__", alter_sys=True)


def _pop_leading_options(words: list[str], parser: argparse.ArgumentParser) -> dict[str, str]:
    """Remove the ``--SETTING VALUE`` pairs before the script's name from ``words``, and return them."""
    options = {}
    while words and words[0].startswith("--") and words[0] != "--help":
        flag, equals, value = words.pop(0).partition("=")
        if not equals:
            if not words or words[0].startswith("--"):
                parser.error(f"{flag} needs a value")
            value = words.pop(0)
        options[flag.removeprefix("--").replace("-", "_")] = value
    return options


def main(words: Sequence[str] | None = None) -> None:
    """Run the script or module named on the command line with decentralized training.

    hf_decentral's own errors are shown without a traceback.
    """
    is_command_line = words is None
    words = list(sys.argv[1:] if words is None else words)
    parser = argparse.ArgumentParser(
        prog="python -m hf_decentral.run",
        usage="%(prog)s [-h] [--SETTING VALUE ...] [-m] SCRIPT [ARGS ...]",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("-m", action="store_true", help="SCRIPT is the name of a module")
    parser.add_argument("SCRIPT", help="the training script, followed by its own arguments")
    options = _pop_leading_options(words, parser)
    # The parser sees only `[-m] SCRIPT`, because the script may have its own -m or -h.
    script_args_start = 2 if words[:1] == ["-m"] else 1
    parsed = parser.parse_args(words[:script_args_start])
    script_args = words[script_args_start:]

    log_to_stderr()
    try:
        with exit_without_traceback():
            if is_command_line:
                seed = _find_script_seed(options)
                if seed is not None:
                    features.restart_with_hash_seed(seed, sys.argv[1:])
            if parsed.m:
                run_module(parsed.SCRIPT, script_args, options)
            else:
                run_script(Path(parsed.SCRIPT), script_args, options)
    except BaseException as error:
        record_failure(error)
        raise


if __name__ == "__main__":
    main()
