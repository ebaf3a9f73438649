"""List the configurations that the planner compares, and estimate what their compression costs."""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from math import inf

import torch

from hf_decentral import topology as topologies
from hf_decentral.errors import SettingsError, TopologyError
from hf_decentral.job.config.strategy import ALLREDUCE
from hf_decentral.job.planner.adapters import find_rank, is_declared_adapter
from hf_decentral.job.planner.assumed import STEP_PASSES
from hf_decentral.job.planner.codec_costs import (
    compute_quantized_bytes_per_element,
    guess_transformer_shapes,
    plan_gradient_chunks,
)
from hf_decentral.job.planner.measured import ClusterProfile, CompressionCost, Shapes
from hf_decentral.job.planner.units import DTYPES
from hf_decentral.sync.codecs import signs
from hf_decentral.sync.codecs.gradients.formats import (
    ADAPTER_CHOICES,
    ADAPTER_WORK,
    AUTO_CHOICES,
    AUTO_FORMAT,
    FORMATS,
    GPU_WORK,
    GRADIENT_ONLY,
    IDLE,
    MAX_BYTES_SHARE_TO_SUGGEST,
    PLAIN,
    QUANTIZED,
    SPLIT,
    GpuWork,
    count_messages,
    get_gossip_compatible_averaging,
    is_gradient_format,
    is_gradient_only,
    list_choices_below_4_bits,
    strip_arguments,
    uses_adapter_format,
)
from hf_decentral.sync.codecs.gradients.tiles import GradientChunk
from hf_decentral.sync.gossip import averaging as methods
from hf_decentral.sync.gossip.averaging.base import LocalStepInfo, State
from hf_decentral.sync.gossip.bucket import BucketTransfer, ParameterBuckets
from hf_decentral.sync.gossip.plan import make_gossip_plan
from hf_decentral.sync.transport import InMemoryTransport, PendingExchange, Send
from hf_decentral.topology.base import Topology, check_period_can_be_analyzed
from hf_decentral.topology.shards import find_sharded_rounds
from hf_decentral.topology.static import complete
from hf_decentral.topology.traffic import count_mean_model_copies_sent

TOPOLOGIES = (
    "complete",
    "aer",
    "hierarchical",
    "one_peer_exponential",
    "base_graph",
    "ring",
    "every(4, complete)",
    "every(4, aer)",
    "every(4, hierarchical)",
)
"""The topologies compared by default. Of two with identical rounds, only the first is kept."""

AVERAGINGS = tuple(name for name in FORMATS if name not in GRADIENT_ONLY)
"""The formats that both gossip and All-Reduce can send."""

MAX_STATEFUL_ROUNDS = 4
"""The most distinct rounds for which a method like CHOCO is considered: it keeps two copies of the
parameters per round."""

_MATRIX_SIDE = 512  # large enough that incomplete blocks do not affect the byte count
_WEIGHT_STD = 0.02  # typical for freshly initialized weights
_BUCKET_MB = 4.0  # `make_gossip_plan` needs one, but it does not affect the result

ENCODE_PASSES = 6
DECODE_PASSES = 3
"""Memory passes over the parameters to encode with error feedback, and to add a decoded message."""

# Encoding time of LowBitQuantizer relative to int4, on a CPU. Their decoding times are about equal.
_LOW_BIT_ENCODE_RATIO = 2.5
_LAUNCH_SECONDS = 10e-6  # of the host, for one kernel from Python


@dataclass(frozen=True)
class TrialExchangeResult:
    """The outcome of a trial exchange between two workers: bytes sent, and how close their parameters get.

    Attributes:
        share: the bytes that a worker sent, as a fraction of the parameters' bytes.
        encoded: whether the payload is encoded, so that a collective cannot sum it.
        remaining: the fraction of the difference between the workers' parameters that is left afterwards.
    """

    share: float
    encoded: bool
    remaining: float


class _CodecDetectingTransport(InMemoryTransport):
    """An in-memory transport that records whether any message was encoded."""

    saw_codec = False

    def start(self, request: Send, step: int, bucket: int = 0) -> PendingExchange:
        """Start an in-memory transfer, and set ``saw_codec`` if its payload is compressed."""
        self.saw_codec = self.saw_codec or request.codec is not None
        return super().start(request, step, bucket)


@lru_cache(maxsize=64)
def run_trial_exchange(averaging_name: str, dtype: torch.dtype = torch.float32) -> TrialExchangeResult:
    """Try an averaging method once on two in-memory workers with random parameters.

    Return the bytes sent relative to the parameters' size, and the fraction of the workers' difference that
    remains.

    Raises:
        SettingsError: no method has that name.
    """
    method = methods.build(averaging_name)
    if method.stream is not None:
        return _try_stream(method.stream.period, dtype)
    topology = complete(2)
    transport = _CodecDetectingTransport(2)
    state = State()
    state.local = LocalStepInfo(workers=(0, 1), loss=torch.ones(2))
    x = torch.zeros(2, _MATRIX_SIDE, _MATRIX_SIDE, dtype=dtype)
    bucket = ParameterBuckets([x], 2, inf)[0]
    if method.prepare is not None:
        method.prepare(bucket.flat_copy, topology.rounds(), bucket.layout, state)
    x.copy_(_WEIGHT_STD * torch.randn(x.shape, generator=torch.Generator().manual_seed(0)))
    before = float((x[0] - x[1]).double().norm())
    bucket.copy_params_to_send_buffer()
    bucket.apply_average(
        BucketTransfer(
            method(bucket.flat_copy, topology(0), state),
            bucket.flat_copy,
            transport,
            0,
            0,
            method.background,
        ),
        state,
    )
    after = float((x[0] - x[1]).double().norm())
    return TrialExchangeResult(
        transport.sent_bytes / (x[0].numel() * x.element_size()), transport.saw_codec, after / before
    )


def _try_stream(period: int, dtype: torch.dtype) -> TrialExchangeResult:
    """Return what streamed gossip sends and leaves in a mean step, from one turn of a random matrix."""
    difference = torch.randn(1, _MATRIX_SIDE, _MATRIX_SIDE, generator=torch.Generator().manual_seed(0))
    (payload,) = signs.encode(difference)
    left = (difference - signs.decode(payload, _MATRIX_SIDE, _MATRIX_SIDE, torch.float32)).norm()
    share = len(payload) / (period * difference.numel() * dtype.itemsize)
    return TrialExchangeResult(share, True, float(left / difference.norm()) ** (1 / period))


def get_parameter_dtype(profile: ClusterProfile) -> torch.dtype:
    """Return the dtype in which the parameters are sent; float32 if the cluster file names none."""
    name = str(profile.about.get("dtype", "")).removeprefix("torch.")
    dtype: torch.dtype = getattr(torch, name if name in DTYPES else "float32")
    return dtype


def estimate_averaging_cost(profile: ClusterProfile, averaging_name: str) -> CompressionCost | None:
    """Return an averaging method's compression cost, or None if it sends raw parameters.

    Without a measurement, the bytes are counted by :func:`run_trial_exchange`. The seconds are scaled
    from the optimizer step by the number of memory passes, since both are limited by memory bandwidth.

    Raises:
        SettingsError: no method has that name.
    """
    known = profile.work.codings.get(averaging_name)
    if known is not None:
        return known
    counted = run_trial_exchange(averaging_name, get_parameter_dtype(profile))
    if not counted.encoded and counted.share >= 1:
        return None
    one_pass = profile.work.local_seconds / STEP_PASSES
    return CompressionCost(counted.share, ENCODE_PASSES * one_pass, DECODE_PASSES * one_pass)


def estimate_quantizer_cost(profile: ClusterProfile, fmt: str) -> CompressionCost:
    """Return the relative message size of a quantized All-Reduce, and its seconds to encode and decode all
    gradients once.

    The size is calculated for this cluster, since it depends on the number of workers. The times are the
    measured ones if available. Otherwise they are estimated from the matching gossip codec or, failing that,
    from the optimizer's step time.
    """
    work = profile.work
    share = _count_payload_share(profile, fmt)
    if known := work.gradient_codings.get(strip_arguments(fmt)) or work.codings.get(fmt):
        return replace(known, payload=share)
    if uses_adapter_format(fmt, find_rank(profile)):
        four_bits = work.gradient_codings.get(AUTO_CHOICES[-1])  # on a CPU, a message takes about as long
        message = four_bits or _time_gpu_work(profile, fmt, ADAPTER_WORK, share)
        return replace(message.scaled(count_messages(fmt)), payload=share)
    if known := work.codings.get(get_gossip_compatible_averaging(fmt)):
        return CompressionCost(share, _LOW_BIT_ENCODE_RATIO * known.before_seconds, known.after_seconds)
    return _time_gpu_work(profile, fmt, GPU_WORK[strip_arguments(fmt)], share)


def _time_gpu_work(profile: ClusterProfile, fmt: str, counted: GpuWork, share: float) -> CompressionCost:
    """Return the seconds to encode one message and to decode one host's, at the optimizer's bandwidth."""
    seconds_per_byte = profile.work.local_seconds / (STEP_PASSES * torch.float32.itemsize)
    # Launches are queued while earlier kernels run, so only a small model waits for them.
    launching = _LAUNCH_SECONDS * counted.launches * len(_plan_chunks(profile, fmt))
    encoding = max(counted.encode_bytes * seconds_per_byte, launching)
    decoding = counted.decode_bytes * seconds_per_byte / 2
    return CompressionCost(share, encoding, decoding).scaled(1 / count_messages(fmt))


def _count_payload_share(profile: ClusterProfile, fmt: str) -> float:
    """Return the bytes of a quantized format as a share of the gradients' bytes."""
    layout = profile.workers, profile.is_on_cpu, is_declared_adapter(profile)
    size = compute_quantized_bytes_per_element(_find_shapes(profile), fmt, *layout)
    return size / get_parameter_dtype(profile).itemsize


def count_early_messages(profile: ClusterProfile, fmt: str) -> float:
    """Return the bytes that a format sends from a step's start on, over those that the step waits for."""
    if count_messages(fmt) == 1:
        return 0.0
    chunks = _plan_chunks(profile, fmt)
    return sum(chunk.residual_bits for chunk in chunks) / sum(chunk.message_bits for chunk in chunks)


def _plan_chunks(profile: ClusterProfile, fmt: str) -> list[GradientChunk]:
    layout = profile.workers, profile.is_on_cpu, is_declared_adapter(profile)
    return plan_gradient_chunks(_find_shapes(profile), fmt, *layout)


def _find_shapes(profile: ClusterProfile) -> Shapes:
    work = profile.work
    return work.shapes or guess_transformer_shapes(
        work.parameter_bytes / get_parameter_dtype(profile).itemsize
    )


def find_most_exact_equivalent(profile: ClusterProfile, fmt: str) -> str:
    """Return the more exact format that sends about as many bytes as ``fmt``, or else ``fmt`` itself."""
    if fmt == SPLIT:
        if find_rank(profile):
            twice_sent = next(name for name in ADAPTER_CHOICES if count_messages(name) > 1)
            return find_most_exact_equivalent(profile, twice_sent)
        # It gains by when it sends, unless all matrices are too thin for a second message.
        return fmt if count_early_messages(profile, fmt) else find_most_exact_equivalent(profile, "int4")
    family = strip_arguments(fmt) if uses_adapter_format(fmt, find_rank(profile)) else fmt
    if family not in QUANTIZED:  # outside an adapter, arguments change the bytes
        return fmt
    names = [name for name in QUANTIZED if name != SPLIT]
    kept = names[0]
    for name in names[1 : names.index(family) + 1]:
        if _count_payload_share(profile, name) < MAX_BYTES_SHARE_TO_SUGGEST * _count_payload_share(
            profile, kept
        ):
            kept = name
    return kept + IDLE if kept == family and count_messages(fmt) > 1 else kept


@dataclass(frozen=True)
class CandidateStrategy:
    """One configuration to compare: All-Reduce or a gossip topology, with an averaging method.

    Attributes:
        topology: the topology's name, or ``"allreduce"``.
        averaging: the averaging method, or All-Reduce's gradient format; ``"plain"`` is uncompressed.
        rounds: the topology object; None for All-Reduce.
        order: the order of averaging and the local step, as ``decentralize()`` takes it.
        late_by: extra steps that an exchange stays in flight, beyond what its order needs.
        between_nodes: whether each node is one worker, instead of each GPU.
    """

    topology: str
    averaging: str
    rounds: Topology | None = None
    order: str = "awc"
    late_by: int = 0
    between_nodes: bool = False


def list_candidates(
    profile: ClusterProfile,
    topology_names: Sequence[str] | None = None,
    averagings: Sequence[str] | None = None,
    order: str = "awc",
    delay: int | None = None,
) -> tuple[list[CandidateStrategy], dict[str, str]]:
    """List the configurations to compare: All-Reduce first, then each topology with each averaging.

    Args:
        profile: the cluster.
        topology_names: topologies, as :func:`hf_decentral.topology.build` reads them; None: those of
            :data:`TOPOLOGIES` that fit these workers, without duplicates.
        averagings: averaging methods; None: those of :data:`AVERAGINGS` and the measured ones that save
            bytes, and for All-Reduce also its gradient-only formats.
        order: the order of averaging and the local step.
        delay: local steps that an exchange stays in flight; None: the order's default.

    Returns:
        The candidates, and the reason for each requested one that cannot run.

    Raises:
        SettingsError: a name that does not exist.
    """
    asked = _list_default_averagings(profile) if averagings is None else averagings
    tried = [name for name in asked if not is_gradient_only(name)]
    for name in tried:
        methods.build(name)
    chosen = [CandidateStrategy(ALLREDUCE, PLAIN)]
    left_out = dict[str, str]()
    if profile.workers == 1:
        return chosen, left_out
    chosen += [CandidateStrategy(ALLREDUCE, fmt) for fmt in _list_gradient_formats(profile, asked)]
    layout = profile.workers, profile.hosts
    left_out |= _explain_unusable_formats(profile, topology_names or (), averagings or ())
    for name, topology in _build_topologies(profile, topology_names, left_out):
        for averaging in tried:
            optional = averaging != PLAIN and averagings is None
            if optional and not is_worth_compressing(topology, profile, averaging):
                continue
            try:
                plan = make_gossip_plan(topology, order, averaging, *layout, _BUCKET_MB, delay)
            except (SettingsError, TopologyError) as error:
                if topology_names is not None or averagings is not None:
                    left_out[f"{name} + {averaging}"] = _format_error_in_one_line(error)
                continue
            schedule = plan.order.value, plan.extra_delay_steps
            chosen.append(CandidateStrategy(topology.name, averaging, topology, *schedule))
    return chosen, left_out


def _list_default_averagings(profile: ClusterProfile) -> list[str]:
    """Return the methods to compare if the user names none. They include all formats of ``auto``."""
    names = [*AVERAGINGS, *profile.work.codings, *list_auto_formats(profile)]
    if not find_rank(profile):
        names += [name for name in GRADIENT_ONLY if not FORMATS[name].caution]
    return list(dict.fromkeys(names))


def list_auto_formats(profile: ClusterProfile) -> tuple[str, ...]:
    """Return the formats among which ``auto`` chooses for this model, the most exact first."""
    return (*AUTO_CHOICES, *list_choices_below_4_bits(find_rank(profile)))


def merge_equivalent_formats(
    profile: ClusterProfile, candidates: Sequence[CandidateStrategy], averagings: Sequence[str]
) -> tuple[list[CandidateStrategy], dict[str, str]]:
    """Replace each format of All-Reduce that saves no bytes by the more exact one that sends as many.

    Returns:
        The candidates, and the reason for each of ``averagings`` that is no longer among them.
    """
    reduced = [method.averaging for method in candidates if method.topology == ALLREDUCE]
    exact = {fmt: find_most_exact_equivalent(profile, fmt) for fmt in reduced}
    merged = [CandidateStrategy(ALLREDUCE, fmt) for fmt in dict.fromkeys(exact.values())]
    reasons = {
        f"{ALLREDUCE} + {fmt}": f"for this model it sends about as many bytes as {other}"
        for fmt, other in exact.items()
        if fmt != other and fmt in averagings
    }
    return merged + [method for method in candidates if method.topology != ALLREDUCE], reasons


def _list_gradient_formats(profile: ClusterProfile, asked: Sequence[str]) -> list[str]:
    """Return the formats in ``asked`` that All-Reduce can use on this cluster; quantized ones need several
    hosts.
    """
    unquantized = (name for name in FORMATS if name not in QUANTIZED)
    hooks = [name for name in unquantized if run_trial_exchange(name, get_parameter_dtype(profile)).share < 1]
    usable = [*hooks, *QUANTIZED] if len(set(profile.hosts)) > 1 else hooks
    automatic = list_auto_formats(profile) if AUTO_FORMAT in asked else ()
    formats = dict.fromkeys(filter(is_gradient_format, [*asked, *automatic]))
    return [fmt for name in usable for fmt in formats if strip_arguments(fmt) == name]


def _explain_unusable_formats(
    profile: ClusterProfile, topology_names: Sequence[str], averagings: Sequence[str]
) -> dict[str, str]:
    """Return an explanation for each requested pair of topology and gradient format that cannot run.

    Some formats exist only for All-Reduce between hosts, so gossip and a single host cannot use them.
    """
    reasons = {name: "only All-Reduce has this averaging" for name in topology_names if name != ALLREDUCE}
    if len(set(profile.hosts)) == 1:
        reasons[ALLREDUCE] = "gradients are quantized only between hosts"
    formats = [fmt for fmt in averagings if is_gradient_only(fmt)]
    return {f"{name} + {fmt}": reason for name, reason in reasons.items() for fmt in formats}


def _build_topologies(
    profile: ClusterProfile, topology_names: Sequence[str] | None, skip_reasons: dict[str, str]
) -> Iterator[tuple[str, Topology]]:
    """Yield the name and object of each topology that supports this cluster's workers and hosts.

    If a topology in ``topology_names`` does not, the reason is stored in ``skip_reasons``.
    """
    seen: set[Hashable] = set()
    for name in dict.fromkeys(TOPOLOGIES if topology_names is None else topology_names):
        if name == ALLREDUCE:
            continue
        try:
            topology = topologies.build(name, profile.workers, profile.hosts)
        except TopologyError as error:
            if topology_names is not None:
                skip_reasons[name] = _format_error_in_one_line(error)
            continue
        check_period_can_be_analyzed(topology)
        if topology_names is None and _is_mostly_idle_topology(topology):
            continue
        key = get_topology_equivalence_key(topology) if topology_names is None else topology.name
        if key not in seen:
            seen.add(key)
            yield name, topology


def _is_mostly_idle_topology(topology: Topology) -> bool:
    """Return whether a topology communicates in fewer than a quarter of its steps.

    How such rare averaging affects the loss was never measured. For example, ``aer`` with one worker per host
    communicates in every second round, so ``every(4, aer)`` does so in one step of eight.
    """
    rounds = topology.rounds() if topology.period is not None else ()
    return 4 * sum(not round.is_idle for round in rounds) < len(rounds)


def _format_error_in_one_line(error: Exception) -> str:
    return " ".join(part.strip() for part in str(error).split("\n")[:2])


def get_topology_equivalence_key(topology: Topology) -> Hashable:
    """Return a key for dropping duplicates: it is equal for topologies that communicate in the same way."""
    if topology.period is None:
        return topology.name
    rounds = [round.rows if round.groups is None else round.groups for round in topology.rounds()]
    return (*rounds, bool(find_sharded_rounds(topology)))


def is_worth_compressing(topology: Topology, profile: ClusterProfile, averaging: str) -> bool:
    """Return whether an averaging method saves bytes on this topology without too much extra memory."""
    if topology.period is None:
        return False
    active = list({id(round): round for round in topology.rounds() if not round.is_idle}.values())
    if methods.build(averaging).repeats and len(active) > MAX_STATEFUL_ROUNDS:
        return False
    if (
        averaging not in profile.work.codings
        and not run_trial_exchange(averaging, get_parameter_dtype(profile)).encoded
    ):
        return False
    cost = estimate_averaging_cost(profile, averaging)
    if cost is None:
        return False
    return cost.payload * count_mean_model_copies_sent(
        topology, active, compressed=True
    ) < count_mean_model_copies_sent(topology, active)
