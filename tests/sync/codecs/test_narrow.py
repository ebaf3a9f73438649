"""An adapter's gradients below 4 bits."""

from io import BytesIO
from pathlib import Path
from zipfile import ZipFile

import numpy as np
import pytest
import torch
from transformers import GPT2Config, GPT2LMHeadModel, MixtralConfig, MixtralForSequenceClassification

from benchmarks.format_work import echo_collectives
from benchmarks.simulated_all_reduce import SimulatedAllReduce
from hf_decentral.sync.allreduce.buckets import suggest_bucket_mb
from hf_decentral.sync.allreduce.reduction import QuantizedReducer
from hf_decentral.sync.codecs.gradients.adapters import find_adapter_matrices, find_adapter_rank
from hf_decentral.sync.codecs.gradients.formats import build_format
from hf_decentral.sync.codecs.gradients.narrow_format import NarrowFormat
from hf_decentral.sync.codecs.gradients.tiles import (
    choose_chunk_size,
    compute_bits_per_element,
    split_gradients_into_chunks,
)
from hf_decentral.sync.transport.collectives import WorkerPosition
from tests.virtual_gpu.kernel_counter import Kernels

CPU, RANK, COLUMNS, WIDTHS = torch.device("cpu"), 16, 1024, (3, 3, 2, 1, 1)
BUDGETS = {"int2": 2.3, "int1": 1.3, "subbit": 0.65, "subbit(2)": 0.65}
# The inputs and outputs of a layer's linear maps.
LLAMA_8B = [
    (4096, 4096),
    (4096, 1024),
    (4096, 1024),
    (4096, 4096),
    (4096, 14336),
    (4096, 14336),
    (14336, 4096),
]
QWEN_500M = [(896, 896), (896, 128), (896, 128), (896, 896), (896, 4864), (896, 4864), (4864, 896)]
GPT2 = [(768, 2304), (768, 768), (768, 3072), (3072, 768)]


def adapter_shapes(rank, maps=LLAMA_8B, layers=32, name="lora_"):
    return {
        f"{layer}.{k}.{name}{side}.weight": shape
        for layer in range(layers)
        for k, (inputs, outputs) in enumerate(maps)
        for side, shape in (("A", (rank, inputs)), ("B", (outputs, rank)))
    }


def noise(seed, *shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def gradient(seed):
    """Return few strong directions, in columns of very different sizes, as real adapters have."""
    directions = torch.linalg.qr(noise(0, RANK, RANK))[0] / torch.arange(1, RANK + 1)
    return directions @ noise(seed, RANK, COLUMNS) * noise(1, COLUMNS).mul(1.2).exp2()


class Sender:
    def __init__(self, widths=WIDTHS, is_tall=False):
        self.format, self.orient = NarrowFormat(1, widths, is_tall), (lambda x: x.mT if is_tall else x)
        self.residual = self.orient(torch.zeros(1, RANK, COLUMNS)).contiguous()
        self.codec = self.format.make_quantizer(*self.residual.shape[1:], CPU)
        self.state = self.format.make_state(self.residual)

    def __call__(self, tile):
        tiles = self.orient(tile[None]).clone(memory_format=torch.contiguous_format)
        self.message = self.codec.encode(tiles, self.residual, **self.state)
        return self.orient(self.codec.decode(self.message))[0]


def oracle(x, widths):
    """Return a tile after quantization, in float64, with Householder's QR and no packed bits."""
    gram = x / x.norm(dim=0) @ x.T
    rows = (gram.diag() / gram.max()).sqrt()
    gram = gram / gram.max() / rows.outer(rows) + 1e-4 * RANK * torch.eye(RANK)
    basis = noise(0, len(widths) - 1, RANK).double().T
    for _ in range(2):
        basis = torch.linalg.qr(gram @ gram @ basis)[0]
    strengths = (basis.T @ gram @ basis).diag() ** 0.25
    values = (basis / rows[:, None] / strengths).T @ x
    logs = values.norm(dim=0).log2()
    counted = logs[logs > logs.max() - 14]
    deviations, shares = {2: ([-0.3, 1.4], [0.8]), 3: ([-1.4, -0.4, 0.5, 1.5], [1 / 3, 2 / 3, 1])}[widths[0]]
    sizes = [min(counted.mean() + k * counted.std(correction=0), logs.max()) for k in deviations]
    sizes += [sizes[-1] + share * (logs.max() - sizes[-1]) for share in shares]
    mantissas, exponents = torch.stack(sizes).exp2().frexp()
    sizes = torch.cat([x.new_zeros(1), (mantissas * 16).round().ldexp(exponents - 4)])
    gains = sizes[(logs.exp2()[:, None] - sizes).abs().argmin(1)]
    levels, steps = [], []
    for k, (row, bits) in enumerate(zip(values, widths[1:], strict=True)):
        own = (row / gains)[gains > 0]
        spacing = own.square().mean().sqrt() * [1.596, 0.996, 0.586, 0.335][bits - 1] * (1 if k else 0.8)
        odd = ((own / spacing).floor() * 2 + 1).clamp(1 - 2**bits, 2**bits - 1)
        levels.append(torch.zeros_like(row).masked_scatter(gains > 0, odd))
        steps.append(own @ odd / (odd @ odd))
    left = basis * rows[:, None] * strengths * torch.stack(steps)
    units = (left.abs().amax(1, keepdim=True) * 2 / 127).log2().floor().exp2()
    return (left / units).round() * units @ (torch.stack(levels) * gains)


@pytest.mark.parametrize("hosts", [2, 3])
def test_the_residual_of_a_spike_does_not_return_over_the_idle_link(hosts):
    shapes = {"lora_A.weight": (hosts, RANK, COLUMNS), "lora_B.weight": (hosts, COLUMNS, RANK)}
    network = SimulatedAllReduce(
        "subbit-idle", [(name, torch.zeros(shape)) for name, shape in shapes.items()]
    )
    for step, size in enumerate([1, 1, 1e4, 1, 1]):
        gradients = {name: size * noise(step, *shape) for name, shape in shapes.items()}
        network.reduce_(gradients)
        assert all(0.1 < own.std() / size < 3 for own in gradients.values())


def test_the_idle_link_sends_the_residual_and_the_same_step_gets_it():
    shapes = {
        f"{k}.lora_{side}.weight": (2, *shape)
        for k in (0, 1)
        for side, shape in (("A", (RANK, COLUMNS)), ("B", (COLUMNS, RANK)))
    }
    network = SimulatedAllReduce(
        "subbit-idle", [(name, torch.zeros(shape)) for name, shape in shapes.items()]
    )
    (chunk,) = network.workers[0].chunks
    name, residuals = "0.lora_A.weight", torch.zeros(2, RANK, COLUMNS, dtype=torch.float64)
    for step in range(4):
        gradients = {own: noise(step, *shape) for own, shape in shapes.items()}
        gradients[name] = torch.stack([gradient(2 * step + host) for host in (0, 1)])
        sent, expected = gradients[name].double(), 0
        for host in (0, 1):
            early = oracle(residuals[host], chunk.format.widths) if step else 0
            expected += (early + oracle(residuals[host] - early + sent[host], chunk.format.widths)) / 2
        network.reduce_(gradients)
        mean = gradients[name][0].double()
        assert (mean - expected).norm(dim=0).lt(1e-5 * expected.norm()).sum() >= COLUMNS - 8
        after = torch.stack([own.copy_residuals()[name].view(RANK, -1) for own in network.workers]).double()
        torch.testing.assert_close(mean + after.mean(0), (sent + residuals).mean(0), atol=1e-4, rtol=1e-4)
        residuals = after


@pytest.mark.parametrize("is_tall", [False, True])
@pytest.mark.parametrize("widths", [WIDTHS, (2, 1, 1), (3, 4, 4, 3, 2, 2, 1, 1)])
def test_it_follows_the_float64_oracle(widths, is_tall):
    send = Sender(widths, is_tall)
    for seed in range(10, 15):
        x = gradient(seed) * torch.logspace(-2, 2, RANK)[:, None]
        total = x.double() + send.orient(send.residual)[0]
        decoded = send(x).double()
        # A value on the border between two levels may round the other way, and changes its column.
        assert decoded.isclose(oracle(total, widths), rtol=1e-6, atol=0).all(0).sum() >= COLUMNS - 2
        rest = send.orient(send.residual)[0]
        assert ((decoded + rest - total).norm(dim=1) < 1e-6 * total.norm(dim=1)).all()


@pytest.mark.parametrize("size", [1e-12, 1.0, 1e8])
def test_decoding_is_exact_so_every_device_gets_the_same_bits(size):
    send = Sender()
    decoded = send(x := gradient(2) * size)
    assert 8 * send.message.numel() == send.format.count_tile_bits(RANK, COLUMNS)
    _, units, basis, planes = np.split(send.message[0].numpy(), np.cumsum([16, RANK, 4 * RANK]))
    bits = np.split(np.unpackbits(planes, bitorder="little").reshape(-1, COLUMNS), np.cumsum(WIDTHS)[:-1])
    indices, *digits = (2 ** np.arange(len(own)) @ own for own in bits)
    gains = send.codec.view_scales(send.message)[0].double().numpy()[indices]
    right = (
        np.stack([2 * own - (2**width - 1) for own, width in zip(digits, WIDTHS[1:], strict=True)]) * gains
    )
    left = basis.view(np.int8).reshape(4, RANK) * 2.0 ** (units - 127.0)
    for factor in left, right:  # as matrix units read them
        assert np.array_equal(torch.tensor(factor).bfloat16().double(), factor)
    assert np.array_equal(decoded.double(), left.T @ right)
    assert (decoded - x).norm() < 0.5 * x.norm()
    with torch.autocast("cpu"):
        assert torch.equal(Sender()(x), decoded)
    earlier, later = send.message, send(x)
    assert torch.equal(send.codec.decode_mean(earlier, send.message)[0], (decoded + later) / 2)


@pytest.mark.slow
@pytest.mark.parametrize("widths", [WIDTHS, (2, 1, 1)])
def test_small_rows_and_columns_arrive_and_unused_ones_stay_zero(widths):
    send, x = Sender(widths), gradient(2) * torch.logspace(-2, 2, RANK)[:, None]
    x[3], x[:, 5] = 0, 0
    sent = torch.stack([send(x) for _ in range(800)])
    assert not sent[:, 3].any() and not sent[:, :, 5].any()
    assert all(((sent.mean(0) - x).norm(dim=axis) <= 0.2 * x.norm(dim=axis)).all() for axis in (0, 1))


def test_the_residual_stays_bounded_for_the_few_columns_of_an_embedding():
    send = Sender()
    for seed in range(100):
        send(x := gradient(seed) * (noise(seed + 500, COLUMNS) > 2))
        assert send.residual.norm() < 4 * max(x.norm(), 8)


@pytest.mark.parametrize("columns", [slice(None), slice(1)], ids=["one token", "one column"])
def test_a_gradient_of_rank_one_arrives_at_once(columns):
    x = torch.zeros(RANK, COLUMNS)
    x[:, columns] = (noise(1, RANK, 1) * noise(2, COLUMNS))[:, columns]
    assert (Sender()(x) - x).norm() < 0.2 * x.norm()


def test_a_zero_gradient_sends_zeros_and_keeps_the_residual():
    send, zero = Sender(), torch.zeros(RANK, COLUMNS)
    assert not send(zero).any() and not send.residual.any()  # LoRA's A in step 1
    send(gradient(2))
    kept = send.residual.clone()
    assert not send(zero).any() and torch.equal(send.residual, kept)


def test_the_residual_of_a_spike_does_not_return():
    send = Sender()
    send(1e3 * gradient(2))
    assert torch.equal(send(gradient(3)), Sender()(gradient(3)))


@pytest.mark.parametrize("hosts", [2, 3])
@pytest.mark.parametrize("bad", [torch.inf, torch.nan, 3e38])
def test_an_overflow_reaches_all_hosts_and_leaves_no_trace(hosts, bad):
    def draw(seed):
        return {"a": noise(seed, hosts, RANK, COLUMNS), "b": noise(seed + 1, hosts, COLUMNS, RANK)}

    network, fresh = (SimulatedAllReduce("subbit", draw(0).items()) for _ in range(2))
    (broken := draw(0))["a"][1, 2, 3] = bad
    network.reduce_(broken)
    assert not any(own.isfinite().all() for own in broken["a"])
    network.reduce_(after := draw(2))
    fresh.reduce_(expected := draw(2))
    torch.testing.assert_close(after, expected, rtol=0, atol=0)


@pytest.mark.parametrize("rank", [8, 12, 16, 64, 128])
@pytest.mark.parametrize(("maps", "layers"), [(LLAMA_8B, 32), (QWEN_500M, 24), (GPT2, 12)])
def test_the_formats_take_the_bits_that_they_name(maps, layers, rank):
    for name, budget in BUDGETS.items():
        for workers, on_cpu in (2, True), (3, False):
            bits = compute_bits_per_element(
                adapter_shapes(rank, maps, layers), workers, build_format(name), on_cpu
            )
            assert 0.85 * budget < bits <= budget, (name, workers)


def test_the_vectors_of_dora_do_not_outweigh_its_matrices():
    shapes = adapter_shapes(16)
    shapes |= {f"{name}.magnitude": shape[:1] for name, shape in shapes.items() if "_B" in name}
    assert compute_bits_per_element(shapes, 2, build_format("subbit")) < 0.8
    assert find_adapter_rank(shapes) == 16


def test_a_shard_of_one_row_is_quantized():
    shapes = {"q.lora_A.weight": (1, 4096), "q.lora_B.weight": (512, 8)}
    assert compute_bits_per_element(shapes, 2, build_format("subbit")) < 3


def test_a_narrow_model_that_is_trained_whole_has_no_rank():
    autoencoder = {"encoder": (64, 784), "decoder": (784, 64)}
    recommender = {"users": (2000, 32), "items": (900, 32), "up": (512, 32), "down": (32, 512)}
    assert find_adapter_rank(autoencoder) == find_adapter_rank(recommender) == 0


def test_an_adapter_is_known_by_its_names_or_its_shapes():
    assert find_adapter_rank(adapter_shapes(16, name="")) == 16
    assert find_adapter_rank(adapter_shapes(256)) == 256 and not find_adapter_rank(
        adapter_shapes(256, name="")
    )
    assert find_adapter_rank({"q.lora_A.default.weight": (4, 4096)}) == 4  # a module of FSDP2
    with_head = adapter_shapes(8) | {"lm_head.modules_to_save.default.weight": (32000, 4096)}
    assert find_adapter_matrices(with_head) == adapter_shapes(8) and not find_adapter_rank(with_head)


@pytest.mark.parametrize("name", ["int2", "int1", "subbit(8)"])
def test_full_models_keep_their_format_also_for_routers_and_heads(name):
    with torch.device("meta"):
        tiny = GPT2LMHeadModel(GPT2Config(n_embd=64, n_head=2, n_layer=2))
        models = tiny, MixtralForSequenceClassification(MixtralConfig(num_hidden_layers=2))
    for model in models:
        shapes = {key: p.shape for key, p in model.named_parameters()}
        own, dense = (
            split_gradients_into_chunks(shapes, 1 << 24, 2, build_format(x)) for x in (name, f"{name}-dense")
        )
        assert [(c.parts, c.shape, c.message_bits) for c in own] == [
            (c.parts, c.shape, c.message_bits) for c in dense
        ]


def test_a_gpu_has_as_little_left_to_send_after_backward_as_a_cpu():
    shapes = dict(reversed(adapter_shapes(16).items()))
    for device in "cpu", "meta":
        size = choose_chunk_size(41_943_040, device == "cpu")
        chunks = split_gradients_into_chunks(shapes, size, 2, build_format("subbit"))
        last = sum(chunk.message_bits for chunk in chunks if any(p.name[:2] == "0." for p in chunk.parts))
        assert len(chunks) == 15 and last < 0.125 * sum(chunk.message_bits for chunk in chunks)
        assert sorted(part.name for chunk in chunks for part in chunk.parts) == sorted(shapes)


@pytest.mark.parametrize("position", [WorkerPosition(0, 2), WorkerPosition(1, 3), WorkerPosition(0, 2, 1, 2)])
def test_the_residuals_of_a_gpus_equal_chunks_load_into_shrinking_ones(position, monkeypatch):
    shapes = adapter_shapes(16, [(512, 512)], layers=24)
    released = QuantizedReducer(shapes, build_format("subbit"), position, CPU)  # as 0.2.0 has split them
    gradients = {name: noise(k, size) for k, (name, size) in enumerate(released.sizes.items())}
    for chunk in released.chunks:
        echo_collectives(released.iter_all_reduce_collectives(chunk, gradients), position)
    monkeypatch.setattr("hf_decentral.sync.codecs.gradients.tiles.choose_chunk_size", lambda *_: 1 << 18)
    monkeypatch.setattr("hf_decentral.sync.codecs.gradients.tiles._ADAPTER_CHUNK", 1 << 15)
    resumed = QuantizedReducer(shapes, build_format("subbit"), position, CPU)
    rest, held = resumed.load_residuals(saved := released.copy_residuals()), resumed.copy_residuals()
    assert len(resumed.chunks) > len(released.chunks) and rest.keys() <= shapes.keys()
    assert all(torch.equal(held[name] + rest.get(name, 0), saved[name]) for name in shapes)


def test_stored_norms_load_into_chunks_that_are_grouped_otherwise():
    with ZipFile(Path(__file__).parents[2] / "fixtures/released_7e5d9ba/trainer_idle_adapter.zip") as archive:
        (saved,) = torch.load(BytesIO(archive.read("checkpoint-3/decentral_owed_0.pt")))
    shapes = {"up.weight": (200, 8), "down.weight": (8, 200), "out.weight": (8, 200)}
    reducer = QuantizedReducer(shapes, build_format("subbit"), WorkerPosition(0, 2), CPU)
    reducer.load_residuals(saved)
    held = reducer.copy_residuals()
    before, after = (next(key for key in state if key.startswith("out.weight:")) for state in (saved, held))
    assert before != after and torch.equal(held[after], saved[before])
    assert torch.equal(held["out.weight"], saved["out.weight"])


@pytest.mark.parametrize(("rank", "largest"), [(16, 1 << 22), (64, 224 * 64 * 4096 // 11), (512, 1 << 24)])
def test_fewer_kernels_do_not_cost_a_gpu_large_messages(rank, largest):
    shapes = adapter_shapes(rank, [(4096, 4096)], layers=112)
    reducer = QuantizedReducer(shapes, build_format("subbit"), WorkerPosition(0, 2), torch.device("meta"))
    assert max(np.prod(chunk.shape) for chunk in reducer.chunks + reducer.list_residual_chunks()) <= largest


def test_a_bucket_holds_as_many_gradients_in_bf16():
    layer = torch.nn.Linear(8, 8)
    assert (suggest_bucket_mb(layer), suggest_bucket_mb(layer.bfloat16())) == (0.25, 0.125)


@pytest.mark.parametrize(("rank", "dtype"), [(16, torch.float32), (64, torch.bfloat16)])
def test_a_gpu_launches_no_more_kernels_for_more_matrices_and_never_waits(rank, dtype, monkeypatch):
    def count_kernels(layers):  # on meta tensors, which raise if the host reads one
        shapes, position = adapter_shapes(rank, [(9216, 9216)], layers), WorkerPosition(0, 2)
        reducer = QuantizedReducer(shapes, build_format("subbit"), position, torch.device("meta"))
        gradients = {name: torch.empty(n, dtype=dtype, device="meta") for name, n in reducer.sizes.items()}
        with Kernels() as seen:
            for chunk in reducer.list_residual_chunks():
                echo_collectives(reducer.iter_residual_collectives(chunk), position)
            for chunk in reducer.chunks:
                echo_collectives(reducer.iter_all_reduce_collectives(chunk, gradients), position)
        return seen.total

    for module in "allreduce.adapter_residuals", "codecs.gradients.tiles":
        monkeypatch.setattr(f"hf_decentral.sync.{module}.LARGEST_ENLARGED", 1 << 30)
    assert count_kernels(20) == count_kernels(40) < 1000


@pytest.mark.parametrize("position", [WorkerPosition(0, 2), WorkerPosition(1, 3), WorkerPosition(0, 2, 1, 2)])
def test_chunks_that_send_their_residuals_together_get_the_same_means(position, monkeypatch):
    def reduce(messages):
        reducer = QuantizedReducer(shapes, build_format("subbit"), position, CPU)
        assert (len(reducer.chunks), len(reducer.list_residual_chunks())) == (3, messages)
        for step in range(2):
            gradients = {name: noise(k + step, size) for k, (name, size) in enumerate(reducer.sizes.items())}
            for chunk in reducer.list_residual_chunks():
                echo_collectives(reducer.iter_residual_collectives(chunk), position)
            for chunk in reducer.chunks:
                echo_collectives(reducer.iter_all_reduce_collectives(chunk, gradients), position)
        return gradients, reducer.copy_residuals()

    shapes = adapter_shapes(16, [(128, 128)], layers=24)
    monkeypatch.setattr("hf_decentral.sync.codecs.gradients.tiles._ADAPTER_CHUNK", 1 << 15)
    together = reduce(messages=1)
    monkeypatch.setattr("hf_decentral.sync.allreduce.adapter_residuals.LARGEST_ENLARGED", 0)
    torch.testing.assert_close(reduce(messages=3), together)
