"""A worker that gets only text trains a vision-language model as DDP does."""

from functools import partial

import pytest
import torch
from transformers import Qwen2VLConfig, Qwen2VLForConditionalGeneration

from tests import processes
from tests.features.balance.trainers import InOrder, assert_equals_stock, make_trainer

IMAGE, IMAGE_START = 31, 30
TEXT = {
    "vocab_size": 32, "hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1,
    "num_attention_heads": 2, "num_key_value_heads": 2, "bos_token_id": 0, "eos_token_id": 0,
    "rope_parameters": {"rope_type": "default", "rope_theta": 1e4, "mrope_section": [2, 1, 1]},
}  # fmt: skip
VISION = {"depth": 1, "embed_dim": 16, "hidden_size": 16, "num_heads": 2, "patch_size": 2}
SETTINGS = {"max_steps": 3, "gradient_checkpointing": True, "remove_unused_columns": False}


def build(trained):
    torch.manual_seed(0)
    tokens = {"image_token_id": IMAGE, "vision_start_token_id": IMAGE_START}
    model = Qwen2VLForConditionalGeneration(Qwen2VLConfig(text_config=TEXT, vision_config=VISION, **tokens))
    for name, param in model.named_parameters():
        param.requires_grad_(trained in name)
    return model


def collate(rows):
    """Give three of four rows an image."""
    numbers = torch.tensor([row["number"] for row in rows])
    ids, has_image = 1 + (numbers[:, None] + torch.arange(6)) % 20, numbers % 4 < 3
    ids[has_image, :2] = torch.tensor([IMAGE_START, IMAGE])
    batch = {"input_ids": ids, "labels": ids, "mm_token_type_ids": (ids == IMAGE).int()}
    if has_image.any():
        batch["pixel_values"] = (numbers[has_image, None] + torch.arange(96)).sin().view(-1, 24)
        batch["image_grid_thw"] = torch.tensor([[1, 2, 2]] * int(has_image.sum()))
    return batch


def compare(rank, folder):
    def make(trained, balance=None):
        rows = [{"number": k} for k in range(32)]
        more = SETTINGS | ({"balance_loss": "mean_over_labels"} if balance else {})
        trainer = make_trainer(folder, partial(build, trained), rows.copy, more, InOrder, balance)
        trainer.data_collator, trainer.model_accepts_loss_kwargs = collate, False
        return trainer

    for trained in ("", "merger"):  # with only the projector trained, text reaches no parameter at all
        _, metrics = assert_equals_stock(partial(make, trained), trained, "7,1")
        assert rank or metrics["sync_share_0"] == 7 / 8


@pytest.mark.processes
def test_text_rows_skip_the_vision_tower(tmp_path):
    processes.run(2, compare, str(tmp_path), timeout=100)
