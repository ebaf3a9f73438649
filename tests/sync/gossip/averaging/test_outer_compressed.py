"""DiLoCo and Streaming DiLoCo in 4 bits, and SparseLoCo. Resume and real processes: also test_outer.py."""

from pathlib import Path

import numpy as np
import pytest
import torch

from hf_decentral import averaging, decentralize, gossip
from hf_decentral.errors import MismatchError, SettingsError
from hf_decentral.job.config.sources import resolve_settings
from hf_decentral.optimizers import algorithms
from hf_decentral.sync.transport import InMemoryTransport
from hf_decentral.tools.simulator import simulate
from tests.processes import run
from tests.sync.codecs.top_k_oracle import top_k_in_two_bits
from tests.sync.gossip.averaging.outer_problem import SIZE, START, WORKERS, H, engine, local, nesterov, same

UNCOMPRESSED = ["diloco", "slowmo", "noloco", "palsgd", "pullback(1)"]
METHODS = ["diloco(int4)", "streaming_diloco(int4, 1, 0.7, 0.9, 0)", "sparseloco"]


def int4(rows):
    scale = np.abs(rows).max(1, keepdims=True).astype(np.float32) / np.float32(7)  # as it travels
    return np.round(rows / scale) * scale


@pytest.mark.parametrize(
    ("method", "fragments", "alpha", "delay"),
    [
        ("diloco(int4, 0.6, 0.8)", 1, 0, 0),
        ("diloco(0.6, 0.8, int4)", 1, 0, 0),
        ("streaming_diloco(int4, 3, 0.6, 0.8, 0.25)", 3, 0.25, 0),
        ("streaming_diloco(int4, 3, 0.6, 0.8, 0.25)", 3, 0.25, 2),
    ],
)
def test_four_bits_match_the_oracle(method, fragments, alpha, delay):
    x, anchor, velocity = np.tile(START, (WORKERS, 1)), START.copy(), np.zeros(SIZE)
    parts, residual, in_flight = np.array_split(np.arange(SIZE), fragments), np.zeros_like(x), {}
    for step in range(1, 7 * H + delay + 1):
        x = local(x, 1)
        if step % H == 0:
            part = parts[(step // H - 1) % fragments]
            residual[:, part] += anchor[part] - x[:, part]
            sent = int4(residual[:, part])
            residual[:, part] -= sent
            in_flight[step + delay] = part, sent.mean(0)
        if step in in_flight:
            part, mean = in_flight[step]
            anchor[part], velocity[part] = nesterov(anchor[part], mean, velocity[part], 0.6, 0.8)
            x[:, part] = (1 - alpha) * anchor[part] + alpha * x[:, part]
    same(engine(7 * H + delay, averaging=method, delay=delay), x)


def test_sparseloco_matches_the_oracle():
    anchor, residual = START.copy(), np.zeros((WORKERS, SIZE))
    for _ in range(7):
        residual = 0.9 * residual + anchor - local(np.tile(anchor, (WORKERS, 1)))
        sent = np.stack([top_k_in_two_bits(row, 0.5) for row in residual])
        residual -= sent
        anchor -= 0.8 * sent.mean(0)
    same(engine(7 * H, averaging="sparseloco(0.5, 0.8, 0.9)"), anchor)


def trained(method, start, steps=4):
    """Three workers with random gradients, and a round in every second step."""
    x, draw = torch.nn.Parameter(torch.stack([start] * 3)), torch.Generator().manual_seed(0)
    optimizer = torch.optim.SGD([x], lr=0.1)
    decentralize(
        optimizer, "every(2, complete)", order="atc", averaging=method, transport=InMemoryTransport(3)
    )
    for _ in range(steps):
        x.grad = torch.randn(x.shape, generator=draw).to(x.dtype)
        optimizer.step()
    return x.detach(), optimizer


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("method", [*METHODS, "diloco(int8)", "diloco(bf16)", "diloco(fp16)", *UNCOMPRESSED])
def test_replicas_are_equal_after_a_round_and_masks_survive(method, dtype):
    start = torch.ones(70, 70, dtype=dtype).fill_diagonal_(-torch.inf)
    x, _ = trained(method, start)
    assert torch.equal(x[0], x[1]) and torch.equal(x[0], x[2]) and not torch.equal(x[0], start)
    assert torch.equal(x[0].isfinite(), start.isfinite())


@pytest.mark.parametrize("method", METHODS)
def test_a_diverged_worker_is_not_hidden(method):
    x, optimizer = trained(method, torch.ones(100), steps=1)
    x[1, 7] = torch.nan
    optimizer.step()
    assert x[1, 7].isnan()
    optimizer.step()
    optimizer.step()  # the round in which all restart
    assert x.isnan().any(1).all()


@pytest.mark.parametrize("method", [*METHODS, "diloco"])
def test_unite_moves_the_anchor_to_loaded_weights(method):
    x, optimizer = trained(method, torch.zeros(100))
    x.fill_(5.0)
    gossip(optimizer).average_parameters()
    optimizer.zero_grad(set_to_none=False)
    for _ in range(4):
        optimizer.step()
    torch.testing.assert_close(x, torch.full_like(x, 5.0))


@pytest.mark.parametrize("size", [0, 1])
@pytest.mark.parametrize("method", [*METHODS, "streaming_diloco(int4, 20)", "streaming_diloco(bf16, 20)"])
def test_empty_parameters_and_fragments(method, size):
    assert trained(method, torch.ones(size), steps=40)[0].isfinite().all()


@pytest.mark.parametrize(
    ("method", "bits"),
    [
        ("diloco(int4)", 4 + 32 / 128),
        ("streaming_diloco(int4)", (4 + 32 / 128) / 4),
        ("sparseloco", (128 * (2 + 7) + 2 * 16) / 4096),
    ],
)
def test_sent_bytes_include_indices_and_scales(method, bits):
    x, optimizer = trained(method, torch.ones(128, 128))
    rounds, peers = 2, 2
    assert 8 * gossip(optimizer).sent_bytes == rounds * peers * bits * x[0].numel()


def test_uncompressed_checkpoints_keep_their_format_and_meaning():
    saved = trained("diloco", torch.ones(8))[1].state_dict()
    assert set(saved["hf_decentral"]["states"][0]) == {"anchor", "momentum"}
    with pytest.raises(MismatchError, match=r"diloco\(int4\)"):
        trained("diloco(int4)", torch.ones(8))[1].load_state_dict(saved)


@pytest.mark.parametrize("name", ["diloco", "streaming_diloco"])
def test_a_codec_beside_the_algorithm_is_short_for_its_method(name):
    for given in ("int4", f"{name}(int4)"):
        assert resolve_settings({"algorithm": name, "averaging": given}, {}).averaging == f"{name}(int4)"
    assert resolve_settings({"algorithm": name}, {"DECENTRAL_AVERAGING": "int4"}).averaging == name
    tuned = algorithms.build(name).with_settings(averaging=f"{name}(int8, 1, 0.5)")
    assert tuned.with_settings(averaging="int4; *.b: own").averaging == f"{name}(int4, 1, 0.5); *.b: own"
    with pytest.raises(SettingsError, match="one of int4, int8"):
        tuned.with_settings(averaging="top_k")
    short, written_out, plain = (
        simulate("quadratic", name, workers=3, steps=8, period=2, averaging=given).points[-1].loss
        for given in ("int4", f"{name}(int4)", name)
    )
    assert short == written_out != plain


@pytest.mark.parametrize(
    ("method", "message"),
    [
        ("diloco(top_k)", "use 'sparseloco'"),
        ("diloco(int4, int8)", r"diloco\(int4, int8\)"),
        ("diloco(int4, 0)", "rate=0"),
        ("sparseloco(0)", "density=0"),
        ("sparseloco(0.1, 0)", "rate=0"),
        ("sparseloco(0.1, 1, 2)", "decay=2"),
    ],
)
def test_wrong_arguments_are_refused(method, message):
    with pytest.raises(SettingsError, match=message):
        averaging.build(method)


def _resumed_in_trainer(rank, folder):
    from tests.trainer.runs import trainer, weights

    results = {}
    for name, codec in (("diloco", "int4"), ("streaming_diloco", "int4"), ("sparseloco", None)):
        flags = {"algorithm": name, "averaging": codec, "period": 2, "max_steps": 6}
        whole = trainer(Path(folder) / name, save_strategy="steps", save_steps=4, **flags)
        whole.train()
        resumed = trainer(Path(folder) / "resumed", **flags)
        resumed.train(str(Path(folder) / name / "checkpoint-4"))
        results[whole.plugin.averaging] = weights(whole.model), weights(resumed.model)
    return results


@pytest.mark.exhaustive
@pytest.mark.processes
def test_the_trainer_resumes_bitwise(tmp_path):
    for results in run(2, _resumed_in_trainer, str(tmp_path)):
        assert list(results) == ["diloco(int4)", "streaming_diloco(int4)", "sparseloco"]
        assert all(torch.equal(*pair) for pair in results.values())
