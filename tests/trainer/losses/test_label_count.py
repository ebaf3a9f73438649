"""A model is said to ignore ``num_items_in_batch`` exactly if that leaves its loss unchanged."""

import pickle
from unittest.mock import Mock

import pytest
import torch
import transformers
from torch import nn

from hf_decentral.trainer.label_count import call_if_count_is_ignored

LAYERS = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1, "intermediate_size": 8}
TEXT = {**LAYERS, "vocab_size": 8}
VIT = {**LAYERS, "image_size": 8, "patch_size": 4}
RESNET = {"embedding_size": 4, "hidden_sizes": [4], "depths": [1]}
AUDIO = {
    **LAYERS,
    "conv_dim": [4],
    "conv_stride": [2],
    "conv_kernel": [2],
    "num_conv_pos_embedding_groups": 1,
    "mask_time_prob": 0.0,
}
T5 = {"vocab_size": 8, "d_model": 4, "d_kv": 2, "d_ff": 4, "num_layers": 1, "decoder_start_token_id": 0}
IDS = torch.tensor([[1, 2, 3], [4, 5, 6]])
IMAGES = torch.linspace(0, 1, 384).view(2, 3, 8, 8)
CLASSES = torch.tensor([0, 1])


class Classifier(nn.Linear):
    def forward(self, inputs, labels, **kwargs):
        return {"loss": nn.functional.cross_entropy(super().forward(inputs), labels)}


class Wrapper(nn.Module):
    def __init__(self, inner):
        super().__init__()
        self.inner = inner

    def forward(self, inputs, labels, **kwargs):
        return self.inner(inputs, labels=labels, **kwargs)


def check_against_the_loss(model, inputs, labels):
    warn = Mock()
    call_if_count_is_ignored(model, model, warn)
    model.eval()
    first, second = (model(inputs, labels=labels, num_items_in_batch=count)["loss"] for count in (2, 8))
    model.train()
    model(inputs, labels=labels, num_items_in_batch=torch.tensor(2))
    assert warn.call_count == torch.equal(first, second) and not model._forward_hooks


@pytest.mark.parametrize(
    ("name", "config", "inputs", "labels"),
    [
        ("ResNetForImageClassification", RESNET, IMAGES, CLASSES),
        ("Wav2Vec2ForSequenceClassification", AUDIO, IMAGES.flatten(1), CLASSES),
        ("ViTForImageClassification", VIT, IMAGES, CLASSES),
        ("ViTForImageClassification", {**VIT, "num_labels": 1}, IMAGES, CLASSES.float()),
        ("ViTForImageClassification", VIT, IMAGES, torch.eye(2)),
        ("BertForSequenceClassification", TEXT, IDS, CLASSES),
        ("T5ForConditionalGeneration", T5, IDS, IDS),
        ("LlamaForCausalLM", TEXT, IDS, IDS),
        ("LlamaForTokenClassification", TEXT, IDS, IDS % 2),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_models_of_transformers_alone_and_wrapped(name, config, inputs, labels):
    torch.manual_seed(0)
    model_class = getattr(transformers, name)
    model = model_class(model_class.config_class(**config))
    check_against_the_loss(model, inputs, labels)
    check_against_the_loss(Wrapper(model), inputs, labels)


def test_a_custom_model():
    torch.manual_seed(0)
    check_against_the_loss(Classifier(3, 2), IDS.float(), CLASSES)


def test_a_model_can_be_pickled_before_its_first_pass():
    model = Classifier(3, 2)
    call_if_count_is_ignored(model, model, print)
    assert torch.equal(pickle.loads(pickle.dumps(model)).weight, model.weight)


def test_a_compiled_model_gets_no_hook():
    model = Classifier(3, 2)
    call_if_count_is_ignored(model, torch.compile(model, backend="eager"), Mock())
    assert not model._forward_hooks
