"""The models that the nodes load."""

from importlib.util import find_spec

import pytest
from transformers import LlamaConfig

from tests.features.sharded.deepspeed.runs import SIZES, write_model


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    if not find_spec("deepspeed"):
        pytest.skip("needs the extra deepspeed")
    folder = tmp_path_factory.mktemp("zero")
    write_model(folder / "model")
    write_model(folder / "model wide", LlamaConfig(**SIZES | {"hidden_size": 256, "intermediate_size": 301}))
    return folder
