"""Which configurations are worth comparing on a cluster, and what their codecs cost."""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from math import inf

import torch

from hf_decentral import averaging as methods
from hf_decentral import topology as topologies
from hf_decentral.averaging.base import Local, State
from hf_decentral.codecs.formats import FORMATS, GRADIENT_ONLY, PLAIN, QUANTIZED, for_gossip
from hf_decentral.config.strategy import ALLREDUCE
from hf_decentral.engine.bucket import Buckets
from hf_decentral.engine.plan import make_plan
from hf_decentral.errors import SettingsError, TopologyError
from hf_decentral.timing.assumed import STEP_PASSES
from hf_decentral.timing.codec_costs import bytes_per_number, transformer_shapes
from hf_decentral.timing.measured import Coding, Measured
from hf_decentral.timing.units import DTYPES
from hf_decentral.topology.base import Topology
from hf_decentral.topology.shards import find_sharded_rounds
from hf_decentral.topology.spectrum import count_mean_sent
from hf_decentral.topology.static import complete
from hf_decentral.transport import Memory, Pending, Send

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
"""Of two with the same rounds the first is taken."""

AVERAGINGS = tuple(name for name in FORMATS if name not in GRADIENT_ONLY)
"""The formats that both gossip and All-Reduce can send."""

MOST_REMEMBERED = 4
"""Rounds of a period for which a method such as CHOCO, which keeps two copies of the parameters for each, is
worth its memory."""

_SIDE = 512  # of the matrix that is exchanged, so large that incomplete blocks do not count
_SIZE = 0.02  # standard deviation of the numbers, as of weights when training begins
_ANY_SIZE = 4.0  # MB of a bucket, which decides nothing here

ENCODE_PASSES, DECODE_PASSES = 6, 3
"""Reads and writes of all parameters to encode with error feedback, and to add a decoded message."""

_LOW_BIT_ENCODING = (
    2.5  # the time of LowBitQuantizer over that of int4, on a CPU; decoding takes about as long
)


@dataclass(frozen=True)
class Payload:
    """One exchange of a method between two workers.

    Attributes:
        share: bytes that a worker sent, as a share of the parameters' bytes.
        coded: whether these were codes, which no collective can sum.
        left: the consensus distance after the exchange, as a share of that before.
    """

    share: float
    coded: bool
    left: float


class _Seeing(Memory):
    """Notes whether codes travel."""

    coded = False

    def start(self, request: Send, step: int, bucket: int) -> Pending:
        """See :meth:`Memory.start`."""
        self.coded = self.coded or request.codec is not None
        return super().start(request, step, bucket)


@lru_cache(maxsize=64)
def payload(name: str, dtype: torch.dtype = torch.float32) -> Payload:
    """What a method sends of normally distributed numbers, counted as in the simulator.

    Raises:
        SettingsError: no method has that name.
    """
    method = methods.build(name)
    topology, wire, state = complete(2), _Seeing(2), State()
    state.local = Local(workers=(0, 1), loss=torch.ones(2))
    x = torch.zeros(2, _SIDE, _SIDE, dtype=dtype)
    bucket = Buckets([x], 2, inf)[0]
    if method.prepare is not None:
        method.prepare(bucket.x, topology.rounds(), bucket.layout, state)
    x.copy_(_SIZE * torch.randn(x.shape, generator=torch.Generator().manual_seed(0)))
    before = float((x[0] - x[1]).double().norm())
    bucket.fill()
    bucket.begin(method(bucket.x, topology(0), state), wire, 0, 0, method.background)
    bucket.combine(state)
    after = float((x[0] - x[1]).double().norm())
    return Payload(wire.sent_bytes / (x[0].numel() * x.element_size()), wire.coded, after / before)


def dtype_of(measured: Measured) -> torch.dtype:
    """In which the parameters are sent; see :attr:`Measured.about`."""
    name = str(measured.about.get("dtype", "")).removeprefix("torch.")
    dtype: torch.dtype = getattr(torch, name if name in DTYPES else "float32")
    return dtype


def coding(measured: Measured, name: str) -> Coding | None:
    """What a method costs on this cluster; None: it sends parameters that collectives can sum.

    If it was not measured, its bytes are counted (:func:`payload`), and its seconds estimated from those of
    the optimizer's step by the passes over all parameters, since both are limited by memory.

    Raises:
        SettingsError: no method has that name.
    """
    known = measured.work.codings.get(name)
    if known is not None:
        return known
    counted = payload(name, dtype_of(measured))
    if not counted.coded and counted.share >= 1:
        return None
    one_pass = measured.work.local_seconds / STEP_PASSES
    return Coding(counted.share, ENCODE_PASSES * one_pass, DECODE_PASSES * one_pass)


def gradient_coding(measured: Measured, code: str) -> Coding:
    """Return the bytes of a quantized All-Reduce, and the seconds to encode and decode all gradients once.

    Bytes are always counted, since tiles depend on the number of workers. Seconds that were not measured are
    estimated from those of gossip's codec, or else as in :func:`coding`.
    """
    work, width = measured.work, dtype_of(measured).itemsize
    shapes = work.shapes or transformer_shapes(work.parameter_bytes / width)
    share = bytes_per_number(shapes, code, measured.workers, measured.about.get("backend") == "gloo") / width
    if known := work.gradient_codings.get(code) or work.codings.get(code):
        return replace(known, payload=share)
    if known := work.codings.get(for_gossip(code)):
        return Coding(share, _LOW_BIT_ENCODING * known.before_seconds, known.after_seconds)
    return Coding(share, *FORMATS[code].passes).times(work.local_seconds / STEP_PASSES)


@dataclass(frozen=True)
class Candidate:
    """One way to keep workers together.

    Attributes:
        topology: its name, or ``"allreduce"``.
        averaging: the method, or how an All-Reduce sends gradients; ``"plain"``: as they are.
        rounds: the topology; None: an All-Reduce of gradients.
        order: where the average stands relative to the local step, as ``decentralize()`` takes it.
        late_by: steps that an exchange travels beyond what its order needs.
    """

    topology: str
    averaging: str
    rounds: Topology | None = None
    order: str = "awc"
    late_by: int = 0


def candidates(
    measured: Measured,
    names: Sequence[str] | None = None,
    averagings: Sequence[str] | None = None,
    order: str = "awc",
    delay: int | None = None,
) -> tuple[list[Candidate], dict[str, str]]:
    """All-Reduce first, and the topologies with the averaging methods.

    Args:
        measured: the cluster.
        names: topologies, as :func:`hf_decentral.topology.build` reads them; None: those of
            :data:`TOPOLOGIES` that serve these workers, each once.
        averagings: methods; None: those of :data:`AVERAGINGS` and of the measured codings that send less than
            plain parameters, and for All-Reduce also int2 and int1.
        order: where the average stands relative to the local step.
        delay: local steps that an exchange travels; None: as the order says.

    Returns:
        The candidates, and those that were asked for and cannot run, with the reason.

    Raises:
        SettingsError: a name that does not exist.
    """
    usual = dict.fromkeys((*AVERAGINGS, *measured.work.codings))
    asked = [*usual, *GRADIENT_ONLY] if averagings is None else averagings
    tried = [name for name in asked if name not in GRADIENT_ONLY]
    for name in tried:
        methods.build(name)
    chosen, left_out = [Candidate(ALLREDUCE, PLAIN)], dict[str, str]()
    if measured.workers == 1:
        return chosen, left_out
    chosen += [Candidate(ALLREDUCE, name) for name in _compressions(measured) if name in asked]
    left_out |= _unused_low_bits(measured, names or (), averagings or ())
    for name, topology in _topologies(measured, names, left_out):
        for averaging in tried:
            if averaging != PLAIN and averagings is None and not pays(topology, measured, averaging):
                continue
            try:
                plan = make_plan(
                    topology, order, averaging, measured.workers, measured.hosts, _ANY_SIZE, delay
                )
            except (SettingsError, TopologyError) as error:
                if names is not None or averagings is not None:
                    left_out[f"{name} + {averaging}"] = _reason(error)
                continue
            chosen.append(Candidate(topology.name, averaging, topology, plan.order.value, plan.late_by))
    return chosen, left_out


def _compressions(measured: Measured) -> list[str]:
    """Return how All-Reduce can compress gradients; on a single host they are not quantized."""
    unquantized = (name for name in FORMATS if name not in QUANTIZED)
    hooks = [name for name in unquantized if payload(name, dtype_of(measured)).share < 1]
    return [*hooks, *QUANTIZED] if len(set(measured.hosts)) > 1 else hooks


def _unused_low_bits(measured: Measured, names: Sequence[str], averagings: Sequence[str]) -> dict[str, str]:
    """Return the requested combinations with int2 or int1 that get no row, with the reason."""
    reasons = {name: "only All-Reduce has this averaging" for name in names if name != ALLREDUCE}
    if len(set(measured.hosts)) == 1:
        reasons[ALLREDUCE] = "gradients are quantized only between hosts"
    codes = [code for code in averagings if code in GRADIENT_ONLY]
    return {f"{name} + {code}": reason for name, reason in reasons.items() for code in codes}


def _topologies(
    measured: Measured, names: Sequence[str] | None, left_out: dict[str, str]
) -> Iterator[tuple[str, Topology]]:
    """The topologies that serve these workers, by name."""
    seen: set[Hashable] = set()
    for name in dict.fromkeys(TOPOLOGIES if names is None else names):
        if name == ALLREDUCE:
            continue
        try:
            topology = topologies.build(name, measured.workers, measured.hosts)
        except TopologyError as error:
            if names is not None:
                left_out[name] = _reason(error)
            continue
        if names is None and _rarer_than_priced(topology):
            continue
        key = same(topology) if names is None else topology.name
        if key not in seen:
            seen.add(key)
            yield name, topology


def _rarer_than_priced(topology: Topology) -> bool:
    """Return whether workers exchange less often than in every fourth step, for which no loss was measured.

    ``every(4, aer)`` does with one worker per host, where every second round of ``aer`` is idle.
    """
    rounds = topology.rounds() if topology.period is not None else ()
    return 4 * sum(not round.idle for round in rounds) < len(rounds)


def _reason(error: Exception) -> str:
    return " ".join(part.strip() for part in str(error).split("\n")[:2])


def same(topology: Topology) -> Hashable:
    """A key that is equal for topologies whose rounds are the same and travel alike."""
    if topology.period is None:
        return topology.name
    rounds = [round.rows if round.groups is None else round.groups for round in topology.rounds()]
    return (*rounds, bool(find_sharded_rounds(topology)))


def pays(topology: Topology, measured: Measured, averaging: str) -> bool:
    """Whether a method sends fewer bytes than plain parameters, without too much memory."""
    if topology.period is None:
        return False
    talking = list({id(round): round for round in topology.rounds() if not round.idle}.values())
    if methods.build(averaging).repeats and len(talking) > MOST_REMEMBERED:
        return False
    if averaging not in measured.work.codings and not payload(averaging, dtype_of(measured)).coded:
        return False
    coded = coding(measured, averaging)
    if coded is None:
        return False
    return coded.payload * count_mean_sent(topology, talking, coded=True) < count_mean_sent(topology, talking)
