"""Find what a job trains from the name of its model: a built-in name, a Hub name or a local folder."""

from __future__ import annotations

import math
from collections import Counter
from pathlib import Path
from typing import NamedTuple

import torch
from torch import nn

from hf_decentral.errors import SettingsError
from hf_decentral.job.planner.measured import Shapes
from hf_decentral.job.planner.units import MODELS, check_model_name
from hf_decentral.sync.allreduce.low_bit_rule import trains_language_model

_NOT_GENERATIVE = "bert-base", "bert-large", "resnet-50"  # of the built-in models
_SAMPLE_PARAMETERS = 2**30  # tiling all matrices of a 70B model would take the planner 20 s
_USE_PARAMS = "give the number of trained parameters with --params"


class TrainedModel(NamedTuple):
    """The trained parameters of a model, and whether it is a generative language model.

    Attributes:
        shapes: empty for a built-in name, and a proportional sample for a large model.
    """

    parameters: int
    shapes: Shapes
    is_language_model: bool


def describe_model(name: str, rank: int | None = None) -> TrainedModel:
    """Return what is trained of a model. This reads only its config, and runs no code from its repository.

    Args:
        rank: train only a LoRA adapter of this rank, on all linear layers but the output layer.

    Raises:
        SettingsError: the model cannot be found or built.
    """
    check_model_name(name)
    key = name.strip().lower()
    if key in MODELS:
        if rank is not None:
            raise SettingsError(
                f"--rank was given with the built-in --model {name!r}",
                "expected a Hub name or a folder, whose layers give the adapter's size",
                f"name it as OWNER/NAME, or {_USE_PARAMS}",
            )
        return TrainedModel(MODELS[key], (), key not in _NOT_GENERATIVE)

    folder = Path(name).expanduser()
    if not folder.is_dir():
        folder = _download_config(name).parent
    model = _build_without_weights(name, folder)
    if rank is None:
        shapes = tuple(tuple(p.shape) for p in model.parameters() if p.requires_grad)
    else:
        shapes = _list_adapter_shapes(model, rank)
    if not shapes:
        raise SettingsError(f"--model {name!r} has no layers to train", "expected linear layers", _USE_PARAMS)
    parameters = sum(map(math.prod, shapes))
    if rank is None and parameters > _SAMPLE_PARAMETERS:
        share = _SAMPLE_PARAMETERS / parameters
        sample = Counter({shape: math.ceil(share * count) for shape, count in Counter(shapes).items()})
        shapes = tuple(sample.elements())
    return TrainedModel(parameters, shapes, trains_language_model(model))


def _download_config(name: str) -> Path:
    """Return the path of a Hub model's config file, which is downloaded unless the cache has it."""
    from huggingface_hub import errors, hf_hub_download

    given = f"--model {name!r} was given"
    try:
        return Path(hf_hub_download(name, "config.json"))
    except errors.GatedRepoError as error:
        advice = f"ask for access on its page and run `hf auth login`, or {_USE_PARAMS}"
        raise SettingsError(given, "that model is gated", advice) from error
    except errors.LocalEntryNotFoundError as error:
        advice = f"check the name, the network and HF_HUB_OFFLINE; or name a local folder, or {_USE_PARAMS}"
        raise SettingsError(given, "the Hub did not send its config, which is not cached", advice) from error
    except (errors.HfHubHTTPError, errors.HFValidationError) as error:
        expected = "expected a folder, or a model on the Hub that has a config.json"
        advice = "check the spelling, and run `hf auth login` if the model is private"
        raise SettingsError(given, expected, advice) from error


def _build_without_weights(name: str, folder: Path) -> nn.Module:
    """Return the model that a folder's config describes, on the meta device."""
    import transformers

    try:
        config = transformers.AutoConfig.from_pretrained(folder, trust_remote_code=False)
        # The saved class has the model's head, which AutoModel leaves out.
        saved_class = getattr(transformers, config.architectures[0], None) if config.architectures else None
        with torch.device("meta"):
            model: nn.Module = (
                saved_class(config)
                if saved_class
                else transformers.AutoModel.from_config(config, trust_remote_code=False)  # type: ignore[no-untyped-call]
            )
    except Exception as error:  # each model's code has its own errors for a bad config
        reason = str(error).strip().partition("\n")[0]
        raise SettingsError(
            f"--model {name!r} cannot be built from its config ({reason})",
            "expected the config.json of a model that transformers has, without custom code",
            _USE_PARAMS,
        ) from error
    return model


def _list_adapter_shapes(model: nn.Module, rank: int) -> Shapes:
    """Return the shapes of LoRA with PEFT's ``target_modules="all-linear"``."""
    from transformers.pytorch_utils import Conv1D

    head = model.get_output_embeddings()  # type: ignore[operator]
    shapes = []
    for layer in model.modules():
        if isinstance(layer, Conv1D):
            shapes += [(rank, layer.nx), (layer.nf, rank)]
        elif isinstance(layer, nn.Linear) and layer is not head:
            shapes += [(rank, layer.in_features), (layer.out_features, rank)]
    return tuple(shapes)
