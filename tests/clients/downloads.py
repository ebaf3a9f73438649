"""Write the tiny random models and the data that the scripts in ``habits`` would otherwise download."""

import json
import random

import transformers
from tokenizers import Tokenizer, models, pre_tokenizers

WORDS = 40
LAYERS = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2}
TOKENS = {"vocab_size": WORDS, "pad_token_id": 0, "eos_token_id": 1, "bos_token_id": 2}
TEXT = LAYERS | TOKENS | {"max_position_embeddings": 64, "initializer_range": 0.1}
DECODER = TEXT | {"num_key_value_heads": 2, "head_dim": 32}
T5 = {"d_model": 32, "d_ff": 32, "d_kv": 16, "num_layers": 1, "num_heads": 2, "decoder_start_token_id": 0}
MODELS = {
    "llama": ("LlamaForCausalLM", DECODER),
    "gemma": ("Gemma2ForCausalLM", DECODER),
    "distilbert": ("DistilBertForMaskedLM", TEXT | {"hidden_dim": 64}),
    "teacher": ("BertForSequenceClassification", TEXT | {"num_labels": 3}),
    "modernbert": ("ModernBertModel", TEXT | {"cls_token_id": 2, "sep_token_id": 1}),
    "deberta": ("DebertaV2Model", TEXT),
    "t5": ("T5ForConditionalGeneration", TOKENS | T5),
    "vit": ("ViTModel", LAYERS | {"image_size": 4, "patch_size": 2, "num_channels": 1}),
}
SAMPLES = {"train": 45, "test": 13}  # odd, so that last batches are short


def make_tokenizer():
    words = Tokenizer(models.WordLevel({f"w{k}" if k > 3 else f"<{k}>": k for k in range(WORDS)}, "<2>"))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=words,
        pad_token="<0>",
        eos_token="<1>",
        mask_token="<3>",
        chat_template="{% for turn in messages %}{{ turn.content }} <1> {% endfor %}",
    )


def make_sample(generator):
    def make_text(longest):
        return "".join(f" w{k}" for k in generator.choices(range(4, WORDS), k=generator.randint(3, longest)))

    return {
        "text": make_text(10),
        "answer": make_text(6),
        "wrong": make_text(6),
        "topic": generator.randrange(3),
        "pixels": [[[generator.random() for _ in range(4)] for _ in range(4)]],
    }


def write_downloads(folder):
    """Fill ``folder`` with ``models`` and ``data``, and return it."""
    transformers.set_seed(0)
    for name, (class_name, sizes) in MODELS.items():
        model_class = getattr(transformers, class_name)
        config = model_class.config_class(**sizes)
        config.update({key: 0.0 for key in config.to_dict() if "dropout" in key})
        model = model_class(config)
        if model.can_generate():
            model.generation_config.no_repeat_ngram_size = 1  # or T5 would only repeat its padding
        model.save_pretrained(folder / "models" / name)
        make_tokenizer().save_pretrained(folder / "models" / name)
    generator = random.Random(0)
    (folder / "data").mkdir()
    for split, count in SAMPLES.items():
        lines = (json.dumps(make_sample(generator)) + "\n" for _ in range(count))
        (folder / "data" / f"{split}.jsonl").write_text("".join(lines))
    return folder
