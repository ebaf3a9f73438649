"""A node whose workers have saved exits with status 0, however its version of Accelerate reports the stop."""

import signal

import pytest

from hf_decentral.launch.slurm import node
from hf_decentral.utils.launched import SAVED_VARIABLE

# Accelerate 1.15 lets torchrun's exception through, and 1.16 exits in its handler.
LAUNCHER = """
import signal, sys
from torch.distributed.elastic.multiprocessing.api import SignalException
try:
    raise SignalException("stopped", signal.SIGTERM)
except SignalException:
    {handler}
"""


@pytest.mark.parametrize("has_saved", [True, False])
@pytest.mark.parametrize("handler", ["raise", "sys.exit(128 + signal.SIGTERM)"])
def test_the_status_after_a_signal_says_whether_the_workers_saved(tmp_path, monkeypatch, handler, has_saved):
    (tmp_path / "stopped_launcher.py").write_text(LAUNCHER.format(handler=handler))
    if has_saved:
        (tmp_path / "saved").touch()
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr("os.environ", {SAVED_VARIABLE: str(tmp_path / "saved"), "SLURM_NODEID": "0"})
    monkeypatch.setattr("sys.argv", ["node", "stopped_launcher"])
    with pytest.raises(SystemExit) as stop:
        node.main()
    assert stop.value.code == (0 if has_saved else 128 + signal.SIGTERM)
