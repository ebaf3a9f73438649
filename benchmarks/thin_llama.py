"""A Llama with the layer sizes of an 8B model and almost no weights, for benchmark_job.py.

LoRA sizes its matrices by a layer's inputs and outputs, so an adapter on this model has the real shapes and
dense gradients. The frozen layers take a few MB and little processor time. Importing this file registers the
model with transformers.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from tokenizers import Tokenizer, models, pre_tokenizers
from torch import Tensor, nn
from transformers import (
    AutoConfig,
    AutoModelForCausalLM,
    LlamaConfig,
    LlamaForCausalLM,
    PreTrainedTokenizerFast,
)

SIZES = {"hidden_size": 4096, "intermediate_size": 14336, "num_attention_heads": 32, "num_key_value_heads": 8}
LAYERS = 32
END = "<end>"


class ThinLinear(nn.Linear):
    """A linear layer with one weight for each output, which multiplies one of the inputs."""

    def __init__(self, in_features: int, out_features: int) -> None:
        super().__init__(1, out_features, bias=False)
        self.in_features = in_features

    def forward(self, input: Tensor) -> Tensor:
        if self.out_features > self.in_features:
            input = input.tile(-(-self.out_features // self.in_features))
        return input[..., : self.out_features] * self.weight[:, 0]


class ThinLlamaConfig(LlamaConfig):
    model_type = "thin_llama"


class ThinLlamaForCausalLM(LlamaForCausalLM):
    config_class = ThinLlamaConfig

    def __init__(self, config: ThinLlamaConfig) -> None:
        with torch.device("meta"):  # the full layers would take 28 GB
            super().__init__(config)
            for name, layer in list(self.model.named_modules()):
                if isinstance(layer, nn.Linear):
                    self.model.set_submodule(name, ThinLinear(layer.in_features, layer.out_features))

    @classmethod
    def from_pretrained(cls, *args: Any, **kwargs: Any) -> LlamaForCausalLM:
        """Load the model as a stock Llama, since the balance would not split a subclass's micro-batches."""
        model = super().from_pretrained(*args, **kwargs)
        model.__class__ = LlamaForCausalLM
        return model


AutoConfig.register(ThinLlamaConfig.model_type, ThinLlamaConfig)
AutoModelForCausalLM.register(ThinLlamaConfig, ThinLlamaForCausalLM)


def write_tokenizer(folder: Path) -> dict[str, Any]:
    """Write a tokenizer with a token for each byte, and return what a model's config needs of it."""
    tokens = [END, *sorted(pre_tokenizers.ByteLevel.alphabet())]
    tokenizer = Tokenizer(models.BPE({token: index for index, token in enumerate(tokens)}, merges=[]))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token=END, pad_token=END).save_pretrained(folder)
    return {"vocab_size": len(tokens), "bos_token_id": None, "eos_token_id": 0, "pad_token_id": 0}


def write_model(folder: Path, layers: int = LAYERS) -> None:
    """Write a model with random weights, and its tokenizer."""
    config = ThinLlamaConfig(num_hidden_layers=layers, **SIZES, **write_tokenizer(folder))
    config.auto_map = {}  # TRL reads it of any model that is not transformers' own
    model, generator = ThinLlamaForCausalLM(config).to_empty(device="cpu"), torch.Generator().manual_seed(0)
    for name, weight in model.requires_grad_(False).named_parameters():
        weight.normal_(generator=generator)
        if name.startswith("lm_head"):
            weight /= config.hidden_size**0.5
        elif "embed_tokens" not in name:
            # Random sizes would leave a few large gradients among tiny ones, which compress well.
            weight.sign_().mul_(1.0 if "norm" in name else 0.25)
    model.save_pretrained(folder)
