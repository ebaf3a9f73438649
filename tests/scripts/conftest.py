"""The translation script as a module."""

import pytest
from accelerate.state import AcceleratorState

from tests.scripts.launches import script


@pytest.fixture
def translation():
    yield script("finetune_translation")
    AcceleratorState._reset_state(reset_partial_state=True)
