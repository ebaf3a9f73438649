"""A front end with a launcher of its own takes the settings from the environment."""

import json
import subprocess

import pytest
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast, set_seed

from tests.scripts.launches import environment
from tests.warm import PYTHON

pytestmark = pytest.mark.processes

WORDS = ["end", "one", "two", "three"]


def test_trl_sft(tmp_path):
    pytest.importorskip("trl")
    words = Tokenizer(models.WordLevel({word: k for k, word in enumerate(WORDS)}, unk_token="end"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    PreTrainedTokenizerFast(tokenizer_object=words, eos_token="end").save_pretrained(tmp_path / "model")
    config = GPT2Config(vocab_size=4, n_embd=32, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0)
    set_seed(0)
    GPT2LMHeadModel(config).save_pretrained(tmp_path / "model")
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "train.jsonl").write_text('{"text": "one two three"}\n' * 64)
    command = (
        "sft --nproc_per_node 2 --standalone --model_name_or_path model --dataset_name data --output_dir out "
        "--max_steps 12 --logging_steps 3 --learning_rate 1e-2 --bf16 false --use_cpu"
    )
    ended = subprocess.run(
        [PYTHON, "-c", "from trl.cli import main; main()", *command.split()],
        cwd=tmp_path,
        env=environment(DECENTRAL_AVERAGING="int4", DECENTRAL_HOSTS="1,1"),
        capture_output=True,
        text=True,
    )
    assert ended.returncode == 0, ended.stderr
    assert "guides/your_script.md#trl" not in ended.stderr  # its metrics are deferred to the log lines
    lines = json.loads((tmp_path / "out/checkpoint-12/trainer_state.json").read_text())["log_history"]
    gradient_bytes = 4 * GPT2LMHeadModel(config).num_parameters()
    assert 0 < sum(line["sent_bytes"] for line in lines) / 12 < gradient_bytes / 5
    assert lines[-1]["loss"] < 0.3  # guessing gives 1.39
