"""Tell ``hf-decentral launch`` what kind of error has ended a worker, by empty files in its folder."""

import os
import sys
from contextlib import suppress
from pathlib import Path

from hf_decentral import errors
from hf_decentral.utils.launched import FOLDER_VARIABLE

CONSEQUENCE_FILE = "{}.consequence"  # with the local rank
PERMANENT_FILE = "{}.permanent"  # with the local rank
_PERMANENT = (errors.SettingsError, errors.TopologyError, errors.DataError, errors.ParameterError)


def record_failure(error: BaseException | None) -> None:
    """Record whether an error only follows from another worker's, and whether a restart would repeat it."""
    while isinstance(error, SystemExit):  # a handler has printed the error, and exited
        error = error.__context__
    marks = {}
    if isinstance(error, errors.DecentralizedError):
        marks[CONSEQUENCE_FILE] = error.is_consequence
        marks[PERMANENT_FILE] = error.is_permanent or isinstance(error, _PERMANENT)
    elif isinstance(error, RuntimeError) and "torch.distributed" in sys.modules:
        from hf_decentral.sync.transport.lost import is_connection_error

        marks[CONSEQUENCE_FILE] = is_connection_error(error)
    with suppress(KeyError, OSError):  # under another launcher, or with a full disk
        for name in filter(marks.get, marks):
            Path(os.environ[FOLDER_VARIABLE], name.format(os.environ["LOCAL_RANK"])).touch()
