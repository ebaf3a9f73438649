"""Outer optimizers (DiLoCo, SlowMo, ...): workers train locally, and their mean update drives an outer step.

Each method keeps an anchor, the parameters after the last round, and a momentum. It does nothing between the
rounds of its topology, such as ``every(48, complete)``. The local optimizer's momentum is kept across rounds.
A single worker takes no outer steps.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor

from hf_decentral.errors import out_of_range_error
from hf_decentral.research.codecs.block_top_k import BlockTopK
from hf_decentral.research.pseudo_gradients import (
    add_resync_to_exchange,
    average_compressed_pseudo_gradients,
    init_error_feedback_state,
    request_uncompressed_resync,
)
from hf_decentral.rounds import Round
from hf_decentral.sync.codecs.base import Codec, Span
from hf_decentral.sync.gossip.averaging.base import (
    Averaging,
    Exchange,
    State,
    check_global_average,
    combine_plan_checks,
    require_order,
)
from hf_decentral.sync.gossip.averaging.compressed import count_message_bytes
from hf_decentral.sync.gossip.averaging.vectors import (
    check_decay_factors,
    check_fraction_in_range,
    get_state_dtype,
    init_zero_state,
    reset_state_from_parameters,
)
from hf_decentral.sync.transport.wire import Send

OuterStep = Callable[[Tensor, State, slice], None]
"""Takes an outer step on ``x[:, span]``, which holds the average and then the new anchor."""


_OUTER_CHECK = combine_plan_checks(require_order("atc"), check_global_average)
_make_compressed_method = partial(
    Averaging,
    check=_OUTER_CHECK,
    background=True,
    message=count_message_bytes,
    joins=False,
    restart=request_uncompressed_resync,
)


def slowmo(beta: float, alpha: float) -> Averaging:
    """Return the averaging method SlowMo (Wang et al. 2019, arXiv 1910.00643): after local steps, an outer
    step with momentum ``u`` moves the last synchronized model (the anchor) towards the workers' mean.

    ``u <- beta u + (anchor - mean) / lr;  anchor <- anchor - alpha lr u``. With ``beta = 0, alpha = 1`` it is
    local SGD.

    Much momentum with a long period overshoots. The authors' code has a round in every 48th step.

    Args:
        beta: momentum, 0 or more and below 1.
        alpha: outer learning rate.
    """
    _check_outer_lr_and_momentum(alpha, beta)

    def step(x: Tensor, state: State, span: slice) -> None:
        rate = state.local.rate
        anchor = state["anchor"]
        momentum = state["momentum"]
        delta = _compute_pseudo_gradient(x, anchor, state)
        # alpha lr (beta u + delta / lr), rearranged to avoid dividing by a rate of zero.
        moved = momentum.mul(beta)
        anchor.sub_(moved.mul(rate).add_(delta), alpha=alpha)
        if isinstance(rate, Tensor):
            moved.add_(torch.where(rate > 0, delta / rate, torch.zeros_like(delta)))
        elif rate > 0:
            moved.add_(delta, alpha=1 / rate)
        momentum.copy_(moved)
        x.copy_(anchor)

    return replace(_build_outer_method(step), informed=True)


def diloco(rate: float, momentum: float, codec: Codec | None = None) -> Averaging:
    """Return the averaging method DiLoCo (Douillard et al. 2023, arXiv 2311.08105): an outer Nesterov step
    whose gradient is the last synchronized model (the anchor) minus the workers' mean.

    ``D = anchor - mean;  u <- momentum u + D;  anchor -= rate (D + momentum u);  x <- anchor``

    Long runs take periods of hundreds of steps. The loss suffers from many workers, and from long periods
    early in training. A compressed message goes to each other worker, so ``int4`` divides the bytes of ``n``
    workers by ``15 / n``, and saves nothing from 16 on.

    Args:
        rate: outer learning rate.
        momentum: outer Nesterov momentum.
        codec: compresses ``anchor - x``, with error feedback; None sends the parameters.
    """
    if codec is not None:
        return _build_compressed_diloco(codec, rate, momentum)
    return _build_outer_method(_make_nesterov_step(rate, momentum))


def sparseloco(density: float, rate: float, decay: float) -> Averaging:
    """Return the averaging method SparseLoCo (Sarfi et al. 2025, arXiv 2508.15706): DiLoCo that sends only
    the largest changes since the last synchronized model (the anchor). The error feedback ``e`` of the
    compressor ``C`` replaces outer momentum.

    ``e_i <- decay e_i + anchor - x_i;  q_i = C(e_i);  e_i -= q_i;  anchor -= rate mean q``

    The 2-bit quantizer and the encoding of indices are not the paper's; see :class:`BlockTopK`. By default a
    round sends 0.29 bits per parameter to each other worker. It moves few parameters, so runs must be long.

    Args:
        density: fraction of each 64 x 64 block that ``C`` keeps, in 2 bits per element.
        rate: outer learning rate.
        decay: the factor by which ``e`` is multiplied in each round.
    """
    check_fraction_in_range(density=density)
    _check_outer_lr_and_momentum(rate, 0.0)
    if not 0 <= decay <= 1:
        raise out_of_range_error("decay", decay, "from 0 to 1", "0.95 is common")

    def prepare(x: Tensor, rounds: Sequence[Round], layout: Sequence[Span], state: State) -> None:
        init_error_feedback_state(BlockTopK(density), x, layout, state)

    def exchange(x: Tensor, round: Round, state: State) -> Exchange:
        mean = yield from average_compressed_pseudo_gradients(x, round, state, residual_decay=decay)
        return x if mean is None else x.copy_(state["anchor"].sub_(mean.mul_(rate)))

    return _make_compressed_method(add_resync_to_exchange(exchange), prepare)


def noloco(rate: float, momentum: float) -> Averaging:
    """Return the averaging method NoLoCo (Kolehmainen et al. 2025, arXiv 2506.10911): a DiLoCo-style outer
    step with a few neighbours instead of an All-Reduce. A worker's anchor is its model after the last round.

    ``m <- mu m + rate (sum_j w_ij x_j - anchor_i);  anchor <- anchor + m``. The paper sends the anchor and
    the local update separately. Here both have the same learning rate, so only their sum, the parameters
    ``x``, is sent.

    The workers never share one model, so evaluate their mean. Long periods and unequal data let the anchors
    drift. The authors' code has a round in every 50th step.

    Args:
        rate: outer learning rate.
        momentum: outer heavy-ball momentum.
    """
    _check_outer_lr_and_momentum(rate, momentum)

    def step(x: Tensor, state: State, span: slice) -> None:
        anchor = state["anchor"]
        velocity = state["momentum"]
        velocity.mul_(momentum).sub_(_compute_pseudo_gradient(x, anchor, state), alpha=rate)
        x.copy_(anchor.add_(velocity))

    return replace(_build_outer_method(step), check=combine_plan_checks(require_order("atc")))


def streaming_diloco(
    fragments: int, rate: float, momentum: float, alpha: float, codec: Codec | None = None
) -> Averaging:
    """Return the averaging method Streaming DiLoCo (Douillard et al. 2025, arXiv 2501.18512), which
    synchronizes one slice (fragment) of the parameters per round. The anchor is the model after the outer
    step.

    The new anchor is mixed with the worker's current parameters: ``(1 - alpha) anchor + alpha x``. Each
    parameter bucket is cut into equal fragments. A fragment's average is applied ``delay`` steps (an argument
    of ``decentralize``) after it was sent.

    The paper's fragments are sets of layers; here ``bucket_mb`` decides what they hold. ``int4`` sends
    integers with error feedback, where the paper has 4-bit floats.

    Args:
        fragments: number of parts, which are synchronized in turn.
        rate: outer learning rate.
        momentum: outer Nesterov momentum.
        alpha: weight of the worker's own parameters; 0 is DiLoCo, 1 ignores the other workers.
        codec: see :func:`diloco`.
    """
    if not 0 <= alpha <= 1:
        raise out_of_range_error("alpha", alpha, "from 0 to 1", "0.5 is common")
    if codec is not None:  # a compressed exchange has taken the outer step before it is applied
        return replace(
            _build_compressed_diloco(codec, rate, momentum, fragments),
            land=build_slice_per_round_averaging(fragments, alpha).land,
        )
    return replace(
        build_slice_per_round_averaging(fragments, alpha, _make_nesterov_step(rate, momentum)),
        check=_OUTER_CHECK,
    )


def build_slice_per_round_averaging(
    num_fragments: int, local_weight: float, outer_step: OuterStep | None = None
) -> Averaging:
    """Return an averaging method that splits the parameters into ``num_fragments`` slices and averages one
    per round. The average passes through the optional ``outer_step`` optimizer step, and is then blended with
    the local values, which have the weight ``local_weight``.
    """
    if num_fragments < 1:
        raise out_of_range_error("fragments", num_fragments, "1 or more", "4 is common")

    def prepare(x: Tensor, rounds: Sequence[Round], layout: Sequence[Span], state: State) -> None:
        if outer_step is not None:
            init_outer_optimizer_state(x, rounds, layout, state)
        state.setdefault("turn", 0)

    def exchange(x: Tensor, round: Round, state: State) -> Exchange:
        part = x[:, _get_parameter_slice_for_round(x, state["turn"], num_fragments)]
        yield Send(round, part, into=part)
        return x

    def land(x: Tensor, arrived: Tensor, state: State) -> None:
        span = _get_parameter_slice_for_round(x, state["turn"], num_fragments)
        if outer_step is not None:
            outer_step(arrived[:, span], state, span)
        if local_weight:
            x[:, span].mul_(local_weight).add_(arrived[:, span], alpha=1 - local_weight)
        else:  # zero times the infinities of a mask would be NaN
            x[:, span] = arrived[:, span]
        state["turn"] += 1

    return Averaging(
        exchange,
        prepare,
        combine_plan_checks(require_order("atc")),
        land=land,
        joins=False,
        restart=reset_state_from_parameters,
    )


def _build_compressed_diloco(codec: Codec, outer_lr: float, momentum: float, fragments: int = 1) -> Averaging:
    """Return DiLoCo with pseudo-gradients that are compressed by ``codec``. Each round updates one of
    ``fragments`` slices of the parameters.
    """
    _check_outer_lr_and_momentum(outer_lr, momentum)

    def prepare(x: Tensor, rounds: Sequence[Round], layout: Sequence[Span], state: State) -> None:
        init_error_feedback_state(codec, x, layout, state)
        init_zero_state(state, "momentum", x)
        state.setdefault("turn", 0)

    def exchange(x: Tensor, round: Round, state: State) -> Exchange:
        span = _get_parameter_slice_for_round(x, state["turn"], fragments)
        mean = yield from average_compressed_pseudo_gradients(x, round, state, span)
        if mean is not None:
            x[:, span] = _apply_outer_nesterov_step(mean, state, span, outer_lr, momentum)
        return x

    return _make_compressed_method(add_resync_to_exchange(exchange), prepare)


def _check_outer_lr_and_momentum(outer_lr: float, momentum: float) -> None:
    check_decay_factors(momentum=momentum)
    if not outer_lr > 0:
        raise out_of_range_error("outer learning rate", outer_lr, "more than 0", "0.7 is common")


def _build_outer_method(outer_step: OuterStep) -> Averaging:
    def exchange(x: Tensor, round: Round, state: State) -> Exchange:
        averaged: Tensor = yield Send(round, x, into=x)
        if not round.is_idle:
            outer_step(averaged, state, slice(None))
        return averaged

    return Averaging(
        exchange, init_outer_optimizer_state, _OUTER_CHECK, joins=False, restart=reset_state_from_parameters
    )


def _make_nesterov_step(outer_lr: float, momentum: float) -> OuterStep:
    _check_outer_lr_and_momentum(outer_lr, momentum)

    def step(x: Tensor, state: State, span: slice) -> None:
        gradient = _compute_pseudo_gradient(x, state["anchor"][:, span], state)
        x.copy_(_apply_outer_nesterov_step(gradient, state, span, outer_lr, momentum))

    return step


def _apply_outer_nesterov_step(
    gradient: Tensor, state: State, span: slice, outer_lr: float, momentum: float
) -> Tensor:
    """Take an outer Nesterov step on the slice ``span`` of the last synchronized model, ``state["anchor"]``,
    and return that slice. ``gradient`` is overwritten.
    """
    anchor: Tensor = state["anchor"][:, span]
    velocity = state["momentum"][:, span].mul_(momentum).add_(gradient)
    # No `alpha=`: only some processors fuse that multiply-add, and anchors must be equal on all.
    return anchor.sub_(gradient.add_(velocity * momentum).mul_(outer_lr))


def init_outer_optimizer_state(
    x: Tensor, rounds: Sequence[Round], layout: Sequence[Span], state: State
) -> None:
    """Initialize the outer optimizer's state, unless a checkpoint provided it: zero momentum, and a copy of
    the parameters as the last synchronized model, ``state["anchor"]``.
    """
    init_zero_state(state, "momentum", x)
    if "anchor" not in state:
        state["anchor"] = x.to(get_state_dtype(x), copy=True)


def _compute_pseudo_gradient(x: Tensor, anchor: Tensor, state: State) -> Tensor:
    """Return the outer optimizer's gradient in a scratch buffer: the last synchronized model ``anchor`` minus
    the parameters ``x``.
    """
    delta: Tensor | None = state.scratch.get("way")
    if delta is None or delta.shape[1] < x.shape[1]:  # fragments differ by one element
        state.scratch["way"] = delta = anchor.new_empty(x.shape)
    difference: Tensor = torch.sub(anchor, x, out=delta[:, : x.shape[1]])
    return difference.masked_fill_(anchor == x, 0.0)  # or the infinities of a mask would give NaN


def _get_parameter_slice_for_round(x: Tensor, round_index: int, fragments: int) -> slice:
    """Return the column slice of ``x`` to synchronize in round number ``round_index``, cycling through
    ``fragments`` nearly equal slices. If the columns do not divide evenly, the first slices are one longer.
    """
    size, longer = divmod(x.shape[1], fragments)
    k = round_index % fragments
    begin = k * size + min(k, longer)
    return slice(begin, begin + size + (k < longer))
