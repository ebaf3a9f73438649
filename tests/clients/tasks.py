"""One tiny random model for each task of transformers' Auto classes, trained by the plain Trainer."""

from collections.abc import Callable
from copy import deepcopy
from typing import NamedTuple

import numpy as np
import torch
import transformers
from torch import rand, randint, randn
from transformers import CONFIG_MAPPING, Trainer, TrainingArguments, default_data_collator, set_seed

from tests.clients.script import ARGUMENTS, EVAL_ROWS, TRAIN_ROWS, copy_weights, evaluate

NO_LOSS = "none of its models computes a loss"
LEFT_OUT = {
    "AutoModel": "it has no task",
    "AutoBackbone": "it has no task",
    "AutoModelForTextEncoding": NO_LOSS,
    "AutoModelForMaskGeneration": NO_LOSS,
    "AutoModelForKeypointDetection": NO_LOSS,
    "AutoModelForKeypointMatching": NO_LOSS,
    "AutoModelForImageToImage": NO_LOSS,
    "AutoModelForTextRecognition": NO_LOSS,
    "AutoModelForTableRecognition": NO_LOSS,
    "AutoModelForImageMatting": NO_LOSS,
    "AutoModelForNormalEstimation": NO_LOSS,
    "AutoModelForPointmapEstimation": NO_LOSS,
    "AutoModelForRNNT": "its loss needs torchaudio, which the tests do not install",
}

# Matrices of 32 x 32 are just large enough to be quantized.
LAYER = {"hidden_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 32}
TEXT = LAYER | {"vocab_size": 40}
LLAMA = TEXT | {"num_key_value_heads": 2, "head_dim": 16}
IMAGE = LAYER | {"image_size": 16, "patch_size": 8}
ENCODER_DECODER = {"d_model": 32} | {
    f"{part}_{name}": value
    for part in ("encoder", "decoder")
    for name, value in {"layers": 1, "attention_heads": 2, "ffn_dim": 32}.items()
}
WAVE = LAYER | {
    "conv_dim": (16, 16), "conv_stride": (4, 2), "conv_kernel": (8, 3), "num_conv_pos_embeddings": 4,
    "num_conv_pos_embedding_groups": 2, "classifier_proj_size": 16, "mask_time_prob": 0.0,
}  # fmt: skip
PYRAMID = {
    "num_encoder_blocks": 2, "depths": (1, 1), "sr_ratios": (2, 1), "hidden_sizes": (16, 32),
    "patch_sizes": (7, 3), "strides": (4, 2), "num_attention_heads": (1, 2), "mlp_ratios": (1, 1),
    "decoder_hidden_size": 16,
}  # fmt: skip
STAGES = ["stage1", "stage2", "stage3", "stage4"]
RESNET = {
    "model_type": "resnet", "embedding_size": 8, "hidden_sizes": [8, 8, 16, 32], "depths": [1, 1, 1, 1],
    "layer_type": "basic", "out_features": STAGES,
}  # fmt: skip
DETR = ENCODER_DECODER | {"backbone_config": RESNET, "num_queries": 4}
SPECIAL_TOKENS = {"pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2, "decoder_start_token_id": 1}
MELS = {"num_mel_bins": 8, "max_source_positions": 8}


def make_text(k):
    mask = (torch.arange(8) < 4 + k % 5).long()
    return {"input_ids": randint(3, 30, (8,)) * mask, "attention_mask": mask}


def add_token_labels(row):
    return row | {"labels": row["input_ids"].masked_fill(row["attention_mask"] == 0, -100)}


def make_tokens(k):
    return add_token_labels(make_text(k))


def make_targets(k):
    return {"labels": make_tokens(k + 2)["labels"]}


def make_class(k):
    """Return one of two classes of unequal size, so that there is something to learn."""
    return {"labels": int(k % 4 == 0)}


def make_span(k):
    return make_text(k) | {"start_positions": k % 2, "end_positions": 2 + k % 2}


def make_choices(k):
    return dict(default_data_collator([make_text(k), make_text(k + 1)])) | make_class(k)


def make_table(k):
    types = torch.zeros(8, 7, dtype=torch.long)
    types[2:, :3] = torch.tensor([[1, 1 + cell % 2, 1 + cell // 2] for cell in range(6)])
    return make_text(4) | {"token_type_ids": types, "labels": (torch.arange(8) == 2 + k % 6).long()}


def make_image(size=16):
    return {"pixel_values": randn(3, size, size)}


def make_boxes(k, size=64):
    count = 1 + k % 3
    target = {"class_labels": randint(2, (count,)), "boxes": 0.2 + 0.4 * rand(count, 4)}
    return make_image(size) | {"labels": target}


def make_boxes_with_masks(k):
    row = make_boxes(k)
    row["labels"]["masks"] = rand(1 + k % 3, 64, 64).round()
    return row


def make_masks(k):
    target = make_boxes_with_masks(k)["labels"]
    return make_image(64) | {"mask_labels": target["masks"], "class_labels": target["class_labels"]}


def make_grounded_boxes(k):
    # Two class names between BERT's [CLS], full stops and [SEP].
    return make_boxes(k) | {"input_ids": torch.tensor([101, 5 + k % 7, 1012, 20, 1012, 102])}


def make_prompt(k, placeholders):
    """Return a text that starts with the tokens for which an image or a sound is put in."""
    row = make_tokens(k)
    row["input_ids"][:placeholders], row["labels"][:placeholders] = 39, -100
    return row


def make_wave(_):
    return {"input_values": randn(128)}


def make_transcript(k):
    labels = randint(3, 30, (3,))
    return {
        "input_features": randn(32, 8), "attention_mask": (torch.arange(32) < 32 - 8 * (k % 2)).long(),
        "labels": labels, "decoder_input_ids": torch.cat([torch.tensor([39]), labels]),
    }  # fmt: skip


def make_question(k):
    question = {"marks": [8], "num_options": [2], "question_type_ids": [0], "labels": k % 2}
    return {"input_ids": make_text(4)["input_ids"]} | question


def collate_with_lists(rows):
    """Stack the rows, but leave targets that differ in size as lists, as these models' examples do."""
    lists = {"labels", "mask_labels", "class_labels"}
    columns = {name: [row[name] for row in rows] for name in rows[0]}
    return {name: column if name in lists else torch.stack(column) for name, column in columns.items()}


class Task(NamedTuple):
    """A model type with its configuration, the function that makes row ``k``, and training arguments."""

    model_type: str
    config: dict
    make_row: Callable
    arguments: dict = {}  # noqa: RUF012
    collate: Callable = default_data_collator
    compute_loss: Callable | None = None


ONLY_LABELS = {"label_names": ["labels"]}  # the model's other targets are optional
LOSS_ONLY = {"prediction_loss_only": True}
# These losses are sums of several weighted terms, with large gradients.
MATCHED = LOSS_ONLY | {"learning_rate": 1e-4, "adam_epsilon": 10.0}
TASKS = {
    "PreTraining": Task("bert", TEXT, lambda k: make_tokens(k) | {"next_sentence_label": k % 2}),
    "CausalLM": Task("llama", LLAMA, make_tokens),
    "MaskedLM": Task("bert", TEXT, make_tokens),
    "Seq2SeqLM": Task(
        "bart",
        ENCODER_DECODER | SPECIAL_TOKENS | {"vocab_size": 40},
        lambda k: make_text(k) | make_targets(k),
    ),
    "SequenceClassification": Task("bert", TEXT, lambda k: make_text(k) | make_class(k)),
    "TokenClassification": Task("bert", TEXT | {"num_labels": 30}, make_tokens),
    "QuestionAnswering": Task("bert", TEXT, make_span),
    "MultipleChoice": Task("bert", TEXT | {"initializer_range": 0.2}, make_choices),
    "NextSentencePrediction": Task("bert", TEXT, lambda k: make_text(k) | make_class(k)),
    "TableQuestionAnswering": Task(
        "tapas", TEXT | {"max_num_rows": 4, "max_num_columns": 4}, make_table, ONLY_LABELS
    ),
    "DocumentQuestionAnswering": Task(
        "layoutlm", TEXT, lambda k: make_span(k) | {"bbox": randint(100, (8, 4)).sort().values}
    ),
    "Decision": Task(
        "jev",
        {"hidden_size": 32, "text_config": LLAMA | {"model_type": "qwen2"}},
        make_question,
        LOSS_ONLY | {"per_device_train_batch_size": 1, "per_device_eval_batch_size": 1},
    ),
    "ImageClassification": Task(
        "resnet", RESNET, lambda k: make_image(64) | make_class(k), {"learning_rate": 1e-3}
    ),
    "MaskedImageModeling": Task(
        "vit",
        IMAGE | {"encoder_stride": 8},
        lambda k: make_image() | {"bool_masked_pos": torch.arange(4) <= k % 3},
        {"label_names": ["bool_masked_pos"]},
    ),
    "VideoClassification": Task(
        "videomae",
        IMAGE | {"num_frames": 2},
        lambda k: {"pixel_values": randn(2, 3, 16, 16)} | make_class(k),
    ),
    "SemanticSegmentation": Task(
        "segformer", PYRAMID, lambda k: make_image(32) | {"labels": randint(2, (32, 32))}
    ),
    "DepthEstimation": Task(
        "glpn",
        PYRAMID,
        lambda k: make_image(32) | {"labels": 1 + rand(32, 32)},
        {"average_tokens_across_devices": False},  # or the stock Trainer scales this loss in place, and fails
    ),
    "PoseEstimation": Task(
        "sapiens2",
        IMAGE
        | {"num_key_value_attention_heads": 2, "pos_embed_rescale": None}
        | {"head_config": {"upsample_out_channels": [8], "conv_out_channels": [8]}},
        lambda k: make_image() | {"labels": rand(2, 4, 4)},
        ONLY_LABELS | {"learning_rate": 1e-3},
    ),
    "ObjectDetection": Task("detr", DETR, make_boxes, MATCHED, collate_with_lists),
    "ImageSegmentation": Task(
        "detr",
        DETR | {"d_model": 128, "encoder_attention_heads": 8},  # its mask head has groups of 8 channels
        make_boxes_with_masks,
        MATCHED,
        collate_with_lists,
    ),
    "InstanceSegmentation": Task(
        "maskformer",
        {"backbone_config": RESNET, "decoder_config": DETR | {"model_type": "detr"}}
        | {"fpn_feature_size": 32, "mask_feature_size": 32},
        make_masks,
        MATCHED,
        collate_with_lists,
    ),
    "UniversalSegmentation": Task(
        "mask2former",
        {"backbone_config": RESNET, "num_queries": 4, "train_num_points": 64, "num_attention_heads": 2}
        | {"encoder_layers": 1, "decoder_layers": 2, "encoder_feedforward_dim": 32, "dim_feedforward": 32}
        | {"feature_size": 32, "mask_feature_size": 32, "hidden_dim": 32},
        make_masks,
        MATCHED,
        collate_with_lists,
    ),
    "ZeroShotObjectDetection": Task(
        "grounding-dino",
        DETR
        | {"backbone_config": RESNET | {"out_features": STAGES[2:]}, "num_feature_levels": 2}
        | {"text_config": LAYER | {"model_type": "bert", "vocab_size": 1030}}
        | {"fusion_droppath": 0.0, "max_text_len": 8, "decoder_layers": 2},
        make_grounded_boxes,
        MATCHED,
        collate_with_lists,
    ),
    "ZeroShotImageClassification": Task(
        "clip",
        {"text_config": TEXT | SPECIAL_TOKENS, "vision_config": IMAGE, "projection_dim": 32},
        lambda k: make_text(k) | make_image(),
        {"learning_rate": 1e-3},
        lambda rows: default_data_collator(rows) | {"return_loss": True},
    ),
    "VisualQuestionAnswering": Task(
        "vilt", TEXT | IMAGE, lambda k: make_text(k) | make_image() | {"labels": rand(2)}
    ),
    "ImageTextToText": Task(
        "llava",
        {"text_config": LLAMA, "vision_config": IMAGE | {"patch_size": 16}}
        | {"image_token_index": 39, "vision_feature_layer": -1},
        lambda k: make_prompt(k, 1) | make_image(),
        LOSS_ONLY,  # the stock Trainer cannot gather its outputs
    ),
    "MultimodalLM": Task(
        "qwen2_audio",
        {"text_config": LLAMA, "audio_config": ENCODER_DECODER | MELS, "audio_token_index": 39},
        lambda k: (
            make_prompt(k, 2)
            | {"input_features": randn(8, 16), "feature_attention_mask": (torch.arange(16) < 8).long()}
        ),
    ),
    "AudioClassification": Task("wav2vec2", WAVE, lambda k: make_wave(k) | make_class(k)),
    "AudioFrameClassification": Task(
        "wav2vec2", WAVE, lambda k: make_wave(k) | {"labels": torch.eye(2)[randint(2, (15,))]}
    ),
    "AudioXVector": Task(
        "wav2vec2",
        WAVE
        | {"tdnn_dim": (16, 16), "tdnn_kernel": (3, 1), "tdnn_dilation": (1, 1), "xvector_output_dim": 16}
        | {"initializer_range": 0.3},
        lambda k: make_wave(k) | make_class(k),
        {"learning_rate": 1e-4},
    ),
    "CTC": Task("wav2vec2", WAVE, lambda k: make_wave(k) | make_targets(k), {"learning_rate": 1e-3}),
    "TDT": Task(
        "parakeet_tdt",
        {"vocab_size": 40, "blank_token_id": 39, "decoder_hidden_size": 16, "num_decoder_layers": 1}
        | {"encoder_config": LAYER | {"num_mel_bins": 8, "subsampling_conv_channels": 4}},
        make_transcript,
        {"learning_rate": 1e-3},
    ),
    "SpeechSeq2Seq": Task(
        "whisper",
        ENCODER_DECODER | SPECIAL_TOKENS | MELS | {"vocab_size": 40},
        lambda k: {"input_features": randn(8, 16)} | make_targets(k),
    ),
    "TextToSpectrogram": Task(
        "speecht5",
        ENCODER_DECODER
        | {"hidden_size": 32, "num_mel_bins": 8, "speech_decoder_postnet_layers": 2}
        | {"speech_decoder_prenet_units": 16, "speech_decoder_postnet_units": 16},
        lambda k: make_text(k) | {"labels": randn(4, 8)},
        ONLY_LABELS | {"learning_rate": 1e-3},
    ),
    "TextToWaveform": Task(
        "musicgen",
        {
            "text_encoder": {"model_type": "bert"} | TEXT,
            "audio_encoder": {"model_type": "encodec", "num_filters": 2, "codebook_size": 32},
            "decoder": TEXT | SPECIAL_TOKENS | {"ffn_dim": 32, "num_codebooks": 2},
        },
        lambda k: make_text(k) | {"labels": randint(3, 30, (6, 2))},
    ),
    "AudioTokenization": Task(
        "dac",
        {"encoder_hidden_size": 8, "decoder_hidden_size": 16, "downsampling_ratios": (2, 2)}
        | {"n_codebooks": 2, "codebook_size": 16},
        lambda k: {"input_values": randn(1, 32)},
        {"label_names": ["input_values"]},
        compute_loss=lambda outputs, labels, num_items_in_batch: outputs.loss.mean(),  # over its rows
    ),
    "TimeSeriesPrediction": Task(
        "timesfm",
        LAYER | {"head_dim": 16, "patch_length": 4, "context_length": 16, "horizon_length": 4},
        lambda k: {"past_values": randn(16), "future_values": randn(4)},
        {"label_names": ["future_values"]},
    ),
}  # fmt: skip


def disable_dropout(config):
    """Set every rate of dropout to zero, since workers that share rows differently draw other masks."""
    for name, value in vars(config).items():
        if isinstance(value, transformers.PreTrainedConfig):
            disable_dropout(value)
        elif "drop" in name and isinstance(value, float):
            setattr(config, name, 0.0)


def summarize_predictions(prediction):
    """Return figures that change if a row is missing, repeated or out of place."""
    logits = prediction.predictions
    while isinstance(logits, tuple | list):
        logits = logits[0]
    by_row = np.abs(logits.reshape(len(logits), -1).clip(-100, 100)).mean(1)
    return {"rows": len(by_row), "logits": float(by_row @ np.arange(1, len(by_row) + 1))}


def make_trainer(cell, output):
    task = TASKS[cell]
    set_seed(0)
    config = CONFIG_MAPPING[task.model_type](**deepcopy(task.config))
    disable_dropout(config)
    model = getattr(transformers, f"AutoModelFor{cell}").from_config(config)
    rows = [task.make_row(k) for k in range(TRAIN_ROWS)]
    arguments = ARGUMENTS | {"save_strategy": "no", "remove_unused_columns": False} | task.arguments
    return Trainer(
        model,
        TrainingArguments(output, **arguments),
        data_collator=task.collate,
        train_dataset=rows,
        eval_dataset=rows[:EVAL_ROWS],
        compute_loss_func=task.compute_loss,
        compute_metrics=summarize_predictions,
    )


def train(cell, mode, results):
    trainer = make_trainer(cell, f"{mode}/{cell}")
    start = {name: weight.detach().clone() for name, weight in trainer.model.named_parameters()}
    trainer.train()
    result = {"start": start, "weights": copy_weights(trainer.model), "log": list(trainer.state.log_history)}
    return result | {"evaluation": evaluate(trainer, cell, mode, results)}
