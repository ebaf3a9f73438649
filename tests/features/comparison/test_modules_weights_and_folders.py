"""Two machines with other local modules, other quantized weights, or an old output folder."""

import sys
from importlib import import_module
from importlib.util import find_spec

import pytest
import torch
from torch import nn

from hf_decentral import decentralize
from hf_decentral.errors import CheckpointError, MismatchError
from hf_decentral.features.elastic.state import TrainingState
from hf_decentral.sync.transport.link.chunks import allocate_transfer_buffers, assign_chunks_to_buffers
from tests.plugin.machines import GOSSIP, PLAIN, become_machine, observe, train_loop
from tests.processes import run
from tests.trainer import runs

pytestmark = pytest.mark.processes

EQUAL = "def f(x):\n    return 2 * x\nOUT = 'a'\nnum_workers = 1\n"


def _modules(rank, folder):
    (folder := folder / str(rank)).mkdir()
    sys.path.insert(0, str(folder))
    for name in ("edited", "late", "last", "unused", "first_only"):
        (folder / f"my_{name}.py").write_text(f"ALPHA = {rank}")
    commented = EQUAL.replace("return 2 * x", "'Double it.'\n    return (2*x)  # faster")
    (folder / "my_commented.py").write_text([EQUAL, commented][rank])
    local = EQUAL.replace("'a'", "os.path.expanduser('~/b')").replace("= 1", "= 8") + "print(OUT)"
    local = f"import os\nos.environ['MY_INTERFACE'] = 'eth1'\n{local}"
    (folder / "my_local.py").write_text([EQUAL, local][rank])

    def import_and_edit(*_):
        import_module("my_late")
        (folder / "my_equal.py").write_text(f"ALPHA = {rank}")

    for settings, allowed in ((PLAIN, []), (None, []), (GOSSIP, ["script"])):
        become_machine(rank, allowed)
        (folder / "my_equal.py").write_text("ALPHA = 16\n", newline=["\n", "\r\n"][rank])
        for name in ("my_local", "my_equal", "my_first_only")[: 3 - rank]:
            import_module(name)
        if not allowed:
            import_module("my_commented")
        (model := nn.Linear(2, 1)).register_forward_hook(import_and_edit)
        with observe() as seen:
            train_loop(model, settings)
            import_module("my_last")  # after the last pass
        del sys.modules["my_late"], sys.modules["my_last"]
        sys.modules.pop("my_commented", None)
        assert seen.text.count("--allow-different script") == (0 if rank or allowed else 3), seen.text
        named = "rented differs from home in the module"
        line = f"  files     {named} my_local; {named} my_late; {named} my_last"
        assert rank or line in seen.text.splitlines(), seen.text

    del sys.modules["my_equal"]
    import_module("my_edited")
    train_loop(nn.Linear(2, 1), GOSSIP)
    become_machine(rank)
    with pytest.raises(MismatchError, match="differ: rented differs from home in the module my_edited.\n"):
        train_loop(nn.Linear(2, 1), GOSSIP)


def test_modules_with_other_logic_are_refused_and_other_differences_named(tmp_path):
    run(2, _modules, tmp_path)


def make_quantized(kind, seed=0, factor=1):
    import bitsandbytes as bnb
    from bitsandbytes.nn.parametrize import replace_parameter_4bit

    torch.manual_seed(seed)
    if kind == "parametrized":
        layer = nn.Linear(64, 64, bias=False)
    elif "int8" in kind:
        layer = bnb.nn.Linear8bitLt(64, 64, bias=False, has_fp16_weights=False)
    else:
        options = {"compress_statistics": "nested" in kind, "quant_type": kind[:3]}
        layer = bnb.nn.Linear4bit(64, 64, bias=False, **options)
    layer.weight.data *= factor
    if kind == "parametrized":
        replace_parameter_4bit(layer, "weight")
    model = nn.Sequential(nn.Linear(2, 64), nn.Unflatten(0, (1, 64)), layer.to("cpu"))
    if "used" in kind:
        read_matrix(model)
    return model


def read_matrix(model):
    return model[2](torch.eye(64))


def copy_as_to_a_joiner(*models):
    donor, joiner = (TrainingState(model, [], {}) for model in models)
    assert donor.describe_for_comparison() == joiner.describe_for_comparison()
    differs = [a != b for a, b in zip(donor.iter_weight_hashes(), joiner.iter_weight_hashes(), strict=True)]
    structure, [sent] = donor.split_structure_and_tensors(differs)
    buffers = allocate_transfer_buffers(1, sent)

    def receive(tensors, _):
        for part, place in next(assign_chunks_to_buffers(sent, buffers))[1]:
            place.copy_(part)
        for part, place in next(assign_chunks_to_buffers(tensors, buffers))[1]:
            part.copy_(place)

    joiner.load_from_donor(structure, receive)


def _quantized_weights(rank):
    become_machine(rank)
    torch.compiler.set_stance("force_eager")  # bitsandbytes would compile some CPU kernels
    for kind in ("nf4", "nf4 nested", "parametrized", "int8", "int8 used"):
        expected = read_matrix(first := make_quantized(kind))
        for settings, seed, factor in ((PLAIN, 0, 1), (PLAIN, 0, 2), (GOSSIP, 1, 1)):
            model = make_quantized(kind, seed * rank, factor**rank)
            with observe() as seen:
                train_loop(model, settings)
            assert torch.equal(read_matrix(model), expected), (kind, settings, factor)
            warns = bool(seed) or (factor > 1 and "nested" not in kind)
            assert rank or ("weights on rented" in seen.text) == warns, (kind, seen.text)
        own_loop, joiner = make_quantized(kind, rank), make_quantized(kind, rank, 2)
        decentralize(torch.optim.SGD(own_loop[0].parameters(), 0.1), topology="ring", model=own_loop)
        copy_as_to_a_joiner(first, joiner)
        assert torch.equal(read_matrix(own_loop), expected) and torch.equal(read_matrix(joiner), expected)
    for other, named in (("fp4", "in fp4"), ("nf4 nested", "absmax")):
        with pytest.raises(MismatchError, match=named):
            train_loop(make_quantized(other if rank else "nf4"), PLAIN)


@pytest.mark.exhaustive
@pytest.mark.skipif(not find_spec("bitsandbytes"), reason="needs bitsandbytes")
def test_quantized_weights_are_replaced_with_their_scales():
    run(2, _quantized_weights, timeout=60)


def _old_folder(rank, folder):
    become_machine(rank)
    old = str(folder / "checkpoint-2")
    with pytest.raises(CheckpointError, match=f"(?s){old} on rented,.*delete"):
        runs.shallow_trainer(str(folder), **PLAIN).train(old if rank else None)


def test_an_old_output_folder_is_named_with_its_machine(tmp_path):
    run(2, _old_folder, tmp_path)
