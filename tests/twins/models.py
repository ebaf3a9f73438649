"""The tiny models of the twin runs, and their samples."""

import torch
import transformers as hf
from torch import nn

VOCABULARY, LENGTH, IMAGE_TOKEN = 37, 6, 2
SIZES = {"hidden_size": 8, "intermediate_size": 11, "num_hidden_layers": 1, "num_attention_heads": 2}
TEXT = SIZES | {"vocab_size": VOCABULARY, "initializer_range": 0.2}


def describe_decoder(dropout):
    return hf.LlamaForCausalLM, hf.LlamaConfig(**TEXT, attention_dropout=dropout, use_cache=False)


def describe_encoder_decoder(dropout):
    sizes = {"vocab_size": VOCABULARY, "d_model": 8, "d_kv": 4, "d_ff": 11, "num_layers": 1, "num_heads": 2}
    config = hf.T5Config(**sizes, dropout_rate=dropout, decoder_start_token_id=0, use_cache=False)
    return hf.T5ForConditionalGeneration, config


def describe_tied_encoder(dropout):
    rates = {"hidden_dropout_prob": dropout, "attention_probs_dropout_prob": dropout}
    return hf.BertForMaskedLM, hf.BertConfig(**TEXT, **rates, max_position_embeddings=LENGTH)


def describe_experts(dropout):
    sizes = TEXT | {"num_local_experts": 3, "num_key_value_heads": 2, "intermediate_size": 12}
    return hf.MixtralForCausalLM, hf.MixtralConfig(**sizes, attention_dropout=dropout, use_cache=False)


def describe_frozen_tower(dropout):
    return hf.LlavaForConditionalGeneration, hf.LlavaConfig(
        vision_config=hf.CLIPVisionConfig(**SIZES, image_size=2, patch_size=2),
        text_config=describe_decoder(dropout)[1],
        image_token_index=IMAGE_TOKEN,
        vision_feature_layer=-1,
    )


# Each model's class and configuration, the layers that FSDP wraps, and those that LoRA adapts.
MODELS = {
    "decoder": (describe_decoder, "LlamaDecoderLayer", ["v_proj"]),
    "encoder-decoder": (describe_encoder_decoder, "T5Block", ["v"]),
    "tied-encoder": (describe_tied_encoder, "BertLayer", ["value"]),
    "experts": (describe_experts, "MixtralDecoderLayer", ["v_proj"]),
    "frozen-tower": (describe_frozen_tower, "LlamaDecoderLayer,CLIPEncoderLayer", ["up_proj"]),
}
TIED_MODELS = ("encoder-decoder", "tied-encoder")


def add_task_heads(model):
    """Give a model three heads of one size. A batch uses the one that its first sample names."""
    model.heads = nn.ModuleList(nn.Linear(VOCABULARY, 2) for _ in range(3))

    class WithHeads(type(model)):
        def forward(self, task, **inputs):
            output = super().forward(**inputs)
            output.loss = output.loss + self.heads[task[0]](output.logits).square().mean()
            return output

    model.__class__ = WithHeads


def build_model(name, habits):
    describe, _, adapted = MODELS[name]
    dropout = 0.2 * ("dropout" in habits)
    kind, config = describe(dropout)
    hf.set_seed(0)
    model = kind(config)
    if name == "frozen-tower":
        model.model.vision_tower.requires_grad_(False)
    if "unused" in habits:
        add_task_heads(model)
    if "lora" in habits:
        from peft import LoraConfig, get_peft_model

        model = get_peft_model(model, LoraConfig(r=3, target_modules=adapted, lora_dropout=dropout))
        if "unused" in habits:
            model.heads.requires_grad_(True)
    return model


def make_sample(name, seed, unlabelled):
    generator = torch.Generator().manual_seed(seed)
    tokens = torch.randint(IMAGE_TOKEN + 1, VOCABULARY, (LENGTH,), generator=generator)
    sample = {"input_ids": tokens, "labels": tokens.masked_fill(torch.arange(LENGTH) < unlabelled, -100)}
    if name == "frozen-tower":
        tokens[0] = IMAGE_TOKEN
        sample["pixel_values"] = torch.randn(3, 2, 2, generator=generator)
    return sample
