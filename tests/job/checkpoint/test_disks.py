"""Files that are written in a temporary folder, and then moved."""

import logging

from hf_decentral.job.checkpoint.disks import write_files_atomically
from tests.trainer import runs


def test_libraries_log_the_folder_in_which_the_files_end(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(logging.getLogger("transformers"), "propagate", True)
    factory = logging.getLogRecordFactory()
    with caplog.at_level("INFO", logger="transformers"), write_files_atomically(tmp_path) as staged:
        runs.shallow_model().save_pretrained(staged)
        logging.getLogger("script").warning("100%% of %s", staged)
    assert f"saved in {tmp_path / 'model.safetensors'}" in caplog.text
    assert f"100% of {tmp_path}" in caplog.messages and staged.name not in caplog.text
    assert logging.getLogRecordFactory() is factory
