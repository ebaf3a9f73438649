"""Read the files of ``save_pretrained`` under the names that the parameters have in a model under ZeRO."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from safetensors.torch import load_file

from hf_decentral.job.checkpoint import snapshot
from hf_decentral.job.checkpoint.snapshot import State


def load_model_files(model: Any, folder: Path) -> None:
    """Load a saved model or adapter into ZeRO's master weights. Collective inside the node."""
    if getattr(model, "peft_config", None):
        snapshot.load_weights_non_strict(model, _read_adapters(model, folder))
    else:
        snapshot.load_weights_strict(model, _read_model(model, folder))


def _read_model(model: Any, folder: Path) -> State:
    saved = snapshot.read_full_weights(folder)
    own = model.state_dict(keep_vars=True)
    if not saved.keys() <= own.keys():  # transformers saves many models in an older layout
        from transformers.conversion_mapping import get_model_conversion_mapping
        from transformers.integrations.deepspeed import _apply_weight_conversions_to_state_dict as convert

        mapping = getattr(model, "_weight_conversions", None) or get_model_conversion_mapping(model)
        converted = convert(model, saved, mapping)
        parts = [converted] if isinstance(converted, dict) else converted  # by the version of transformers
        saved = {name: tensor for part in parts for name, tensor in part.items()}
    return saved


def _read_adapters(model: Any, folder: Path) -> State:
    """Let PEFT load the active adapters into gathered parameters, since only it knows their saved names."""
    import deepspeed
    from peft import set_peft_model_state_dict

    trained = {name: p for name, p in model.named_parameters() if p.requires_grad}
    frozen = {name for name, p in model.named_parameters(remove_duplicate=False) if not p.requires_grad}
    adapters = model.active_adapters
    with deepspeed.zero.GatheredParameters(trained.values()):
        for adapter in adapters() if callable(adapters) else adapters:
            home = folder / adapter if (folder / adapter).is_dir() else folder
            saved = load_file(home / "adapter_model.safetensors")
            # PEFT may add the frozen embeddings, which are not gathered.
            set_peft_model_state_dict(model, {n: t for n, t in saved.items() if n not in frozen}, adapter)
        return {name: p.detach().to("cpu", copy=True) for name, p in trained.items()}
