"""Leave the Hub to the first worker. The others would repeat its work, and often have no token."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from importlib import import_module
from typing import Any

from hf_decentral.errors import LaunchError
from hf_decentral.script_patches.deferred import call_after_import
from hf_decentral.script_patches.methods import Method, replace_method
from hf_decentral.utils.log import print_notice_once

_HUB_WRITES = ("create_repo", "create_branch", "create_tag", "create_commit", "upload_file", "upload_folder")
_DATASETS = ("Dataset", "DatasetDict", "IterableDataset", "IterableDatasetDict")


def explain_missing_token(error: BaseException) -> None:
    """Raise an error that says how a worker gets a token, if the Hub's client has found none."""
    errors = sys.modules.get("huggingface_hub.errors")
    cause: BaseException | None = error
    while errors and cause:
        if isinstance(cause, errors.LocalTokenNotFoundError):
            raise LaunchError(
                "the script needs a token for the Hub, as whoami() does, and this worker's machine has none",
                "only uploads are left to the first worker; all other calls run on every worker",
                "export HF_TOKEN and give the launcher --secret HF_TOKEN, or run `hf auth login` there",
            ) from error
        cause = cause.__cause__


class HubPatches:
    """Skips uploads, and a login without a token, unless this worker ``may_upload``."""

    def __init__(self, may_upload: Callable[[], bool]) -> None:
        self._may_upload = may_upload
        call_after_import("huggingface_hub.hf_api", self._patch_uploads)
        call_after_import("huggingface_hub._login", self._patch_logins)
        call_after_import("transformers.utils.hub", self._patch_transformers)
        call_after_import("datasets", self._patch_datasets)

    def _patch_uploads(self) -> None:
        hf_api = sys.modules["huggingface_hub.hf_api"]
        for name in _HUB_WRITES:
            replace_method(hf_api.HfApi, name, self._upload)
            # The package looks its functions up in this module. They are methods that were bound at import.
            setattr(hf_api, name, getattr(hf_api.api, name))

    def _patch_logins(self) -> None:
        for name in ("login", "notebook_login", "interpreter_login"):
            replace_method(sys.modules["huggingface_hub._login"], name, self._log_in)

    def _patch_transformers(self) -> None:
        # push_to_hub() also reads the repository, which may be private or not exist yet.
        for kind in set(_list_subclasses(sys.modules["transformers.utils.hub"].PushToHubMixin)):
            if "push_to_hub" in vars(kind):  # classes that load later copy our method
                replace_method(kind, "push_to_hub", self._upload)

    def _patch_datasets(self) -> None:
        for name in _DATASETS:
            kind: Any = getattr(sys.modules["datasets"], name, None)  # a script may have its own datasets.py
            if hasattr(kind, "push_to_hub"):
                replace_method(kind, "push_to_hub", self._upload)

    def _upload(self, original: Method, owner: Any, *args: Any, **kwargs: Any) -> Any:
        is_collective = getattr(getattr(owner, "config", None), "distributed_config", None) is not None
        if self._may_upload() or is_collective:
            return original(owner, *args, **kwargs)
        print_notice_once(f"{original.__name__}() is left to the first worker.")
        if original.__name__ == "create_repo":  # callers read its repo_id
            given = inspect.signature(original).bind_partial(owner, *args).arguments | kwargs
            name = given["repo_id"]
            if "/" not in name:
                name = f"unknown/{name}"  # Looking up the account's name would need a token.
            return import_module("huggingface_hub").RepoUrl(f"{owner.endpoint}/{name}", owner.endpoint)
        if kwargs.get("run_as_future"):
            done: Future[None] = Future()
            done.set_result(None)
            return done
        return None

    def _log_in(self, original: Method, *args: Any, **kwargs: Any) -> None:
        if self._may_upload() or any(args[:1]) or kwargs.get("token"):
            original(*args, **kwargs)
        else:  # it would wait for an answer that nobody can type
            print_notice_once(f"{original.__name__}() is left to the first worker.")


def _list_subclasses(kind: type[object]) -> Iterator[type]:
    yield kind
    for subclass in kind.__subclasses__():
        yield from _list_subclasses(subclass)
