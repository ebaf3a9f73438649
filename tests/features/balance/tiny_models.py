"""Tiny models of Transformers and PEFT, with a tokenizer and texts. Needs peft and trl."""

import pytest
import torch
import transformers
from tokenizers import Tokenizer, models

peft, trl = pytest.importorskip("peft"), pytest.importorskip("trl")
SIZES = {
    "vocab_size": 32, "hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2,
    "num_key_value_heads": 2, "head_dim": 8, "intermediate_size": 16, "hidden_dim": 16, "d_ff": 16,
    "num_decoder_layers": 1, "decoder_layers": 1, "encoder_ffn_dim": 16, "decoder_ffn_dim": 16,
    "max_position_embeddings": 16, "pad_token_id": 0, "bos_token_id": 0, "eos_token_id": 0,
    "decoder_start_token_id": 0, "ffn_dim": 16, "decoder_attention_heads": 2, "num_mel_bins": 2,
    "max_source_positions": 3,
}  # fmt: skip


def build(name, lora=False, **more):
    kind = getattr(transformers, name)
    config = kind.config_class(**SIZES | more)
    config.update({key: 0.0 for key, value in vars(config).items() if "drop" in key and value})
    config.classifier_dropout = 0.0  # a decoder's token classifier takes 0.1 without it
    torch.manual_seed(0)
    model = kind(config)
    return peft.get_peft_model(model, peft.LoraConfig(target_modules="all-linear")) if lora else model


def build_with_peft(name, method, task):
    options = {"target_modules": ["v_proj"]}
    if method.endswith("TUNING"):
        options = {"num_virtual_tokens": 2}
    return peft.get_peft_model(
        build(name), peft.get_peft_config({"peft_type": method, "task_type": task, **options})
    )


def make_tokenizer(**more):
    words = Tokenizer(models.WordLevel({f"w{k}": k for k in range(32)}, "w0"))
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=words, eos_token="w0", pad_token="w0", **more
    )


def make_texts():
    return [{"input_ids": list(range(1 + k % 7, 4 + k % 7 + k % 5))} for k in range(72)]
