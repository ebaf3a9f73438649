"""Translation models: the transformer of *Attention Is All You Need* (arXiv 1706.03762), and checkpoints.

The mean of several checkpoints' weights often translates better than the last one alone.
"""

from __future__ import annotations

import contextlib
import json
import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch

from hf_decentral.errors import CheckpointError, SettingsError, out_of_range_error, unknown_name_error
from hf_decentral.tools.text import encoding, languages

logger = logging.getLogger(__name__)


class TransformerDimensions(NamedTuple):
    """The dimensions and dropout of one transformer size."""

    layers: int  # in the encoder, and again in the decoder
    width: int
    heads: int
    feed_forward: int
    dropout: float


# base and big: table 3 of the paper, with its dropout for English-German. For English-French the paper trains
# big with 0.1. small and tiny are ours, for laptops and tests.
SIZES = {
    "tiny": TransformerDimensions(2, 128, 4, 512, 0.1),
    "small": TransformerDimensions(3, 256, 4, 1024, 0.1),
    "base": TransformerDimensions(6, 512, 8, 2048, 0.1),
    "big": TransformerDimensions(6, 1024, 16, 4096, 0.3),
}


def load_seq2seq_model_and_tokenizer(name: str, as_stored: bool = False) -> tuple[Any, Any]:
    """Load a pretrained seq2seq model for training, and its tokenizer.

    The weights are float32, also for mixed precision, since 16-bit weights round small updates away. Weights
    that the model does not save are frozen, such as Marian's sinusoidal positions.

    Args:
        name: a folder, or a name on the hub.
        as_stored: keep the stored dtype and freeze nothing, to resume a run that began so.

    Raises:
        SettingsError: it does not exist, or a part of it is missing or damaged.
    """
    from transformers import AutoModelForSeq2SeqLM, AutoTokenizer  # slow to import

    try:
        model = AutoModelForSeq2SeqLM.from_pretrained(name, dtype="auto" if as_stored else torch.float32)
        tokenizer = AutoTokenizer.from_pretrained(name)
    except Exception as error:  # transformers passes on the errors of all its dependencies
        cause = next(iter(str(error).strip().splitlines()), "no reason given")
        raise SettingsError(
            f"no translation model can be loaded from {name!r} ({type(error).__name__}: {cause})",
            "expected a folder with a seq2seq model and its tokenizer, or the name of one on the hub",
            "check the name and the network; the tokenizers of Marian, T5 and mBART may need the package "
            "sentencepiece",
        ) from error
    if not as_stored:
        # from_pretrained makes them trainable, and the saved model would then differ from the scored one.
        for key, parameter in model.named_parameters():
            if key in (model._keys_to_ignore_on_save or ()):
                parameter.requires_grad_(False)
    return model, tokenizer


def set_generation_language(model: Any, tokenizer: Any, target_lang: str) -> None:
    """Make a multilingual model's translations begin as its training targets do. Others stay unchanged.

    mBART-25 starts its decoder with the language's token. mBART-50, M2M100 and NLLB start it with eos, and
    must be forced to generate the language's token first. The result is saved with the model.

    Args:
        tokenizer: one whose languages are set, as by `tokenize_pairs`.
    """
    language_id = encoding.get_language_id(tokenizer, target_lang)
    if language_id is None:
        return
    labels = tokenizer(text_target="", return_tensors="pt")["input_ids"]
    if hasattr(model, "prepare_decoder_input_ids_from_labels"):  # mBART moves the last label to the front
        model.config.decoder_start_token_id = int(model.prepare_decoder_input_ids_from_labels(labels)[0, 0])
    model.generation_config.decoder_start_token_id = model.config.decoder_start_token_id
    model.generation_config.forced_bos_token_id = language_id if labels[0, 0] == language_id else None


def get_task_prefix(config: Any, source_lang: str, target_lang: str, given: str | None = None) -> str:
    """Return the text that a model expects before each source, such as T5's "translate English to German: ".

    Args:
        config: the model's configuration, whose ``task_specific_params`` hold the prefixes.
        source_lang, target_lang: language codes or names; case and region (``de_DE``) are ignored.
        given: a prefix to use instead. It is stored in ``config``, so that the saved model knows it.
    """
    tasks = getattr(config, "task_specific_params", None) or {}
    task = _get_task_name(config, source_lang, target_lang)
    if given is not None:
        config.task_specific_params = tasks | {task: tasks.get(task, {}) | {"prefix": given}}
        return given
    prefixes = _get_prefixes(config)
    if task in prefixes:
        logger.info("source prefix %r, from the model's config", prefixes[task])
    elif _expects_prefix(config):
        logger.warning(
            "this model expects a task prefix, but its config has none for %s to %s, so none is used; give "
            "one, as in --prefix 'translate %s: ', or --prefix '' if that is intended",
            source_lang,
            target_lang,
            languages.describe_direction(source_lang, target_lang),
        )
    return prefixes.get(task, "")


def _get_task_name(config: Any, source_lang: str, target_lang: str) -> str:
    """Return the key of ``task_specific_params``: with two-letter codes, unless it has the given names."""
    source = languages.strip_region(source_lang)
    target = languages.strip_region(target_lang)
    if f"translation_{source}_to_{target}" not in _get_prefixes(config):
        source = languages.identify_language(source_lang) or source
        target = languages.identify_language(target_lang) or target
    return f"translation_{source}_to_{target}"


def _get_prefixes(config: Any) -> dict[str, str]:
    tasks = getattr(config, "task_specific_params", None) or {}
    return {name: str(params["prefix"]) for name, params in tasks.items() if "prefix" in params}


def _expects_prefix(config: Any) -> bool:
    return any(_get_prefixes(config).values()) or config.model_type == "t5"


def lacks_task_prefix(name: str, source_lang: str, target_lang: str) -> bool:
    """Return whether a pretrained model expects a prefix, and has none for these languages."""
    from transformers import AutoConfig  # slow to import

    try:
        config = AutoConfig.from_pretrained(name)
    except Exception:  # load_seq2seq_model_and_tokenizer reports it
        return False
    task = _get_task_name(config, source_lang, target_lang)
    return _expects_prefix(config) and task not in _get_prefixes(config)


def explain_need_for_languages(
    name: str, source_lang: str, target_lang: str, prefix: str | None
) -> str | None:
    """Return why a pretrained model cannot do with a language that is unknown, or None if it can.

    It loads no weights.
    """
    from transformers import AutoTokenizer  # slow to import

    try:
        tokenizer = AutoTokenizer.from_pretrained(name)
    except Exception:  # load_seq2seq_model_and_tokenizer reports it
        return None
    if encoding.has_language_codes(tokenizer):
        return f"the tokenizer of {name} needs their codes"
    if prefix is None and lacks_task_prefix(name, source_lang, target_lang):
        return f"the model {name} needs them, for the prefix that tells it what to translate"
    return None


def build_transformer(
    size: str,
    tokenizer: Any,
    *,
    dropout: float | None = None,
    max_positions: int = 512,
    inner_dropout: float | None = 0.0,
) -> Any:
    """Build a randomly initialized encoder-decoder transformer, seeded by torch's global generator.

    It uses post-norm, ReLU and sinusoidal positions, and ties both embeddings and the output layer. It is a
    plain `MarianMTModel`, so ``from_pretrained`` loads it and its loss ignores labels of -100. The decoder
    starts with bos, or with pad if there is no bos.

    Args:
        size: a name in `SIZES`.
        tokenizer: from `load_or_train_joint_bpe`, or any other that has pad and eos.
        dropout: the dropout rate after each sublayer and on the embeddings; None takes the size's default.
        max_positions: the maximum length of a source or a target, in tokens.
        inner_dropout: the dropout rate on the attention weights and inside the feed-forward layers. None uses
            ``dropout``, like the ``torch.nn.Transformer`` trained in arXiv 2410.11998.

    Raises:
        SettingsError: an unknown size, or a number out of range.
    """
    import transformers  # slow to import

    if size not in SIZES:
        raise unknown_name_error("transformer size", size, SIZES)
    dimensions = SIZES[size]
    rate = dimensions.dropout if dropout is None else dropout
    inner = rate if inner_dropout is None else inner_dropout
    for name, value in (("dropout", rate), ("inner_dropout", inner)):
        if not 0 <= value < 1:
            raise out_of_range_error(name, value, "from 0 to below 1", "0.1 is usual")
    if max_positions < 2:
        raise out_of_range_error(
            "max_positions", max_positions, "at least 2", "512 is enough for most sentences"
        )

    bos = tokenizer.bos_token_id
    special_ids = {
        "pad_token_id": tokenizer.pad_token_id,
        "eos_token_id": tokenizer.eos_token_id,
        "bos_token_id": bos,
        "decoder_start_token_id": tokenizer.pad_token_id if bos is None else bos,
        "forced_eos_token_id": tokenizer.eos_token_id,
    }
    new_config: Any = transformers.MarianConfig
    config = new_config(
        vocab_size=len(tokenizer),
        d_model=dimensions.width,
        encoder_layers=dimensions.layers,
        decoder_layers=dimensions.layers,
        encoder_attention_heads=dimensions.heads,
        decoder_attention_heads=dimensions.heads,
        encoder_ffn_dim=dimensions.feed_forward,
        decoder_ffn_dim=dimensions.feed_forward,
        dropout=rate,
        attention_dropout=inner,
        activation_dropout=inner,
        activation_function="relu",
        max_position_embeddings=max_positions,
        scale_embedding=True,
        # With tiny on 20,000 pairs for 600 steps, this gave a training loss of 4.97, against 5.45 for Glorot
        # initialization with embeddings of variance 1 / width.
        init_std=0.02,
        share_encoder_decoder_embeddings=True,
        tie_word_embeddings=True,
        static_position_embeddings=True,
        **special_ids,
    )
    model: Any = transformers.MarianMTModel(config)
    new_generation: Any = transformers.GenerationConfig
    model.generation_config = new_generation(max_length=max_positions, **special_ids)
    return model


def read_attention_ffn_dropout(checkpoint: Path) -> float | None:
    """Return the attention and feed-forward dropout rate of a saved model, or None if its configuration is
    unreadable.
    """
    try:
        config = json.loads((checkpoint / "config.json").read_text(encoding="utf-8"))
        return float(config.get("attention_dropout", 0.0))
    except (OSError, ValueError, TypeError, AttributeError):
        return None  # resuming reports a missing or damaged checkpoint


def average_checkpoints(folders: Sequence[str | Path]) -> dict[str, torch.Tensor]:
    """Return the mean state dict of several checkpoints of one model, reading one tensor at a time.

    Args:
        folders: checkpoints written by ``save_pretrained`` or a Trainer, in safetensors, sharded or not.

    Returns:
        The mean of each weight in its saved dtype, summed in at least float32. Integer tensors are taken from
        the last folder. Tied weights are saved only once, so load the result with ``strict=False``.

    Raises:
        CheckpointError: no folder, one without weights, a damaged file, or weights of another model.
    """
    if not folders:
        raise CheckpointError(
            "no checkpoint was given to average",
            "expected at least one folder",
            "save some while training, with --save_steps and a --save_total_limit that keeps them",
        )
    paths = [Path(folder).expanduser() for folder in folders]
    with contextlib.ExitStack() as stack:
        files = [_open_weight_files(path, stack) for path in paths]
        shapes = [{name: file[name].get_slice(name).get_shape() for name in file} for file in files]
        for path, other in zip(paths, shapes, strict=True):
            names = sorted(name for name in other | shapes[0] if other.get(name) != shapes[0].get(name))
            if names:
                more = f" and {len(names) - 3} more" if len(names) > 3 else ""
                raise CheckpointError(
                    f"{str(path)!r} and {str(paths[0])!r} differ in {', '.join(names[:3])}{more}",
                    "only checkpoints of one model can be averaged",
                    "give checkpoints of one run",
                )
        return {name: _average_tensors([file[name].get_tensor(name) for file in files]) for name in files[0]}


def _average_tensors(tensors: list[torch.Tensor]) -> torch.Tensor:
    last = tensors[-1]
    if not last.is_floating_point():
        return last
    total = torch.zeros(last.shape, dtype=torch.promote_types(last.dtype, torch.float32))
    for tensor in tensors:
        total += tensor
    return (total / len(tensors)).to(last.dtype)


def _open_weight_files(folder: Path, stack: contextlib.ExitStack) -> dict[str, Any]:
    """Open a checkpoint's safetensors files, and map each weight's name to the file that holds it."""
    import safetensors

    whole = folder / "model.safetensors"
    index = folder / "model.safetensors.index.json"
    try:
        parts = {whole.name}
        if index.exists():
            parts = set(json.loads(index.read_text(encoding="utf-8"))["weight_map"].values())
        files = [stack.enter_context(safetensors.safe_open(folder / part, "pt")) for part in sorted(parts)]
        return {name: file for file in files for name in file.keys()}  # noqa: SIM118, it is no dict
    except (OSError, ValueError, KeyError, TypeError, AttributeError, safetensors.SafetensorError) as error:
        raise CheckpointError(
            f"the weights in {str(folder)!r} cannot be averaged ({error})",
            "expected model.safetensors, or model.safetensors.index.json and the parts that it names",
            "give a folder that save_pretrained or the Trainer wrote, or leave it out of the average",
        ) from error
