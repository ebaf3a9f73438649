"""The rule of ``auto``: bytes shortlist the methods, and the clock decides between them.

A method's step cannot be shorter than the computing, or than the link needs for its bytes. The next method to
try is the one that would win if all untried methods reached those bounds. It alternates with the best method
so far until the winner is clear. The trial ends once no untried method could win.

The run then watches its steps. If they have changed for good, it tests the link, and may try methods again.

The rule is a generator that yields once for each step. It decides only by gathered figures, so all workers
take the same path through it.
"""

from __future__ import annotations

import math
import time
import weakref
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from statistics import fmean, median, stdev

import torch

from hf_decentral.features.auto.engine import Candidate, Engine
from hf_decentral.features.auto.lookout import Lookout
from hf_decentral.features.auto.watch import Step, Steps, wait_for_change
from hf_decentral.job.config.strategy import ALLREDUCE
from hf_decentral.job.planner.ranking import Cost, rank_methods
from hf_decentral.sync.codecs.gradients.formats import PLAIN, is_quantized
from hf_decentral.sync.gossip.averaging import is_stream
from hf_decentral.sync.handlers.state import NEGLIGIBLE_SENDING_SECONDS, Choice
from hf_decentral.sync.transport.link_test import LinkBandwidth
from hf_decentral.sync.transport.stopwatch import read_clock_after_device_sync, step_timers

BLOCK_STEPS = 3  # timed in a row, after the steps that warm a method up
GOSSIP_BLOCK_STEPS = 4  # even, since two nodes on aer exchange in every other step
DRIFT = 0.2  # by which two blocks in a row may differ without any cause in their methods
_HARDLY_WAITS = 0.05  # of a step
_LINK_BOUND = 2  # steps of sending, beyond which one step shows all that there is to see
_CLEARLY_SLOWER = 1.5
_CLEAR_GAIN = 1.2
_PAUSE = 2.5  # a step that takes this many times the usual one has evaluated, saved or compiled
_EXACT_ENOUGH = 0.04
_MAX_ROUNDS = 5
# A trial may cost 20 steps. Repeats end sooner, which leaves room for the methods that are still untried.
_TRIAL_BUDGET = 20
_REPEAT_BUDGET = 12
_USUAL_RUN_STEPS = 1000
_SHORTEST_HORIZON = 50
_COPIES_TO_LEAVE_GOSSIP = 3  # the weights, and Adam's two moments

WINDOW_STEPS = 8
_ANSWER_STEPS = 4  # after which the other workers' figures are read
_CALM_STEPS = 1000  # after which an earlier trial no longer makes the run more patient


class Chooser:
    """Applies the rule to one run.

    Attributes:
        is_trying: whether the method may change in the next few steps.
    """

    def __init__(self, engine: Engine, lookout: Lookout) -> None:
        self._engine = engine
        self._supervisor: weakref.ref[Engine] | None = None
        self._lookout = lookout
        self._rule: Steps[None] | None = None
        self._steps = 0
        self._device = torch.device("cpu")
        self._last_reading = (0.0, 0.0)
        self._unwatched_steps = 0
        self._compute = 0.0
        self._compute_share = 1.0  # of what a step of the chosen method does not wait
        self._warm_up = 0
        self.is_trying = True
        # Of the trial:
        self._candidates: list[Candidate] = []
        self._seconds: dict[Candidate, float] = {}  # as if all had been timed at the first one's time
        self._blocks: dict[Candidate, list[list[Step]]] = {}
        self._trial_seconds: list[float] = []
        self._undecided: list[Candidate] = []

    @property
    def engine(self) -> Engine:
        """The one that the rule asks."""
        return (self._supervisor and self._supervisor()) or self._engine

    def hand_to(self, engine: Engine, supervisor: Engine) -> None:
        """Continue on an engine, but ask a supervisor that joins several engines for as long as it exists.

        DDP holds this object unseen by the garbage collector, so it must not keep the supervisor's run alive.
        """
        self._engine = engine
        self._supervisor = weakref.ref(supervisor)

    def restart(self) -> None:
        """Forget all timed steps, as after a checkpoint was loaded."""
        self._rule = None
        self._blocks = {}
        self.is_trying = True
        self.engine.set_overlap(True)

    def end_step(self) -> None:
        """Note that a step is over, and perhaps change the method. Collective in some steps."""
        self._steps += 1
        if self._rule is None:
            self.start()
        else:
            next(self._rule, None)

    def start(self, compute: float = 0.0) -> None:
        """Begin after a step, with the seconds that a step computes if they are known. Collective."""
        self._device = self.engine.device
        step_timers.add(self)
        self._rule = self._choose_and_watch(compute)
        next(self._rule, None)

    @contextmanager
    def pause(self) -> Iterator[None]:
        """Leave the context's time and waits out of the step in progress."""
        began, waited = self._last_reading
        seconds = read_clock_after_device_sync(self._device) - began
        waited = self._engine.read_waits() - waited
        yield
        now = read_clock_after_device_sync(self._device)
        self._last_reading = (now - seconds, self._engine.read_waits() - waited)

    def find_first_method(self, compute: float) -> Candidate:
        """Return the method that a trial would begin with, without taking it. Collective."""
        self._read_job()
        self._compute = compute
        self._list_candidates()
        return self._choose(self._list_bounds(self._candidates))

    def _choose_and_watch(self, compute: float) -> Steps[None]:
        self._read_job()
        self._read_step(is_exact=True)
        self._warm_up = self._current.warm_up - 1  # one step is over
        if self._job.is_chosen:
            self.is_trying = False
        else:
            yield from self._try_methods(compute)
        if self._job.may_change:
            yield from self._watch()

    def _read_job(self) -> None:
        job = self.engine.describe_job()
        link = job.link or LinkBandwidth(0.0, False)
        local = (*link, job.planned_steps, job.is_chosen)
        bandwidth, is_lower_bound, planned_steps, is_chosen = self._find_largest(local)
        self._link = LinkBandwidth(bandwidth, bool(is_lower_bound))
        if not bandwidth:
            self._link = self.engine.measure_link()
        self._job = job._replace(planned_steps=int(planned_steps), is_chosen=bool(is_chosen))
        self._current = job.method

    # ---- trying methods ----

    def _try_methods(self, compute: float = 0.0) -> Steps[None]:
        """Take the method with the shortest time to a loss, and publish it."""
        self.is_trying = True
        self._seconds = {}
        self._blocks = {}
        self._trial_seconds = []
        self._undecided = []
        self._candidates = []
        self._compute = compute
        first: list[Step] = []
        is_serial = False
        stays_stock = False
        if not compute:
            self._publish(self._current)  # or a checkpoint would keep it as the choice
            # Only the stock job's own steps show whether it waits.
            is_serial = self._current.method != (ALLREDUCE, PLAIN) and self.engine.set_overlap(False)
            first = yield from self._time_computing()
            stays_stock = self._hardly_waits(first)
            is_known = is_serial or stays_stock or self._is_link_bound(self._current)
            if not is_known and self.engine.set_overlap(False):
                yield from self._time_computing()  # the sending has slowed the passes
            self.engine.set_overlap(True)
            if self._current.topology != ALLREDUCE:  # its own work cannot be told apart
                self._compute *= self._compute_share

        if stays_stock:
            self._record_block(first)
        else:
            self._list_candidates()
            is_allowed = self._current in self._candidates and self._current.is_allowed
            if first and is_allowed and (self._is_link_bound(self._current) or not is_serial):
                self._record_block(first)
            while challenger := self._find_challenger() or self._pop_undecided():
                yield from self._challenge(challenger)
            yield from self._settle(serial_block=first if is_serial else None)

        self.is_trying = False
        self._publish(self._current)

    def _time_computing(self) -> Steps[list[Step]]:
        """Find out how long a step computes, and return the steps that have shown it."""
        yield from self._skip_warm_up()
        steps = yield from self._time_steps(1)
        self._compute = steps[0].seconds - steps[0].waited
        if not self._is_link_bound(self._current):
            steps += yield from self._time_steps(BLOCK_STEPS - 1)
            self._compute = median(step.seconds - step.waited for step in steps)
        return steps

    def _hardly_waits(self, steps: Sequence[Step]) -> bool:
        """Return whether the run sends plain gradients, and no method could save it much."""
        if self._current.method != (ALLREDUCE, PLAIN):
            return False
        transfer = self._compute_transfer(self._current.sent_bytes)
        if self._link.is_lower_bound and transfer < NEGLIGIBLE_SENDING_SECONDS:
            return True
        return min(transfer, median(step.waited for step in steps)) <= _HARDLY_WAITS * self._compute

    def _list_candidates(self) -> None:
        """Get the engine's candidates, as the worker with the most obstacles sees them. Collective."""
        listed = self.engine.list_candidates(self._compute, self._link.bits_per_second)
        local = [(own.step_ratio, not own.is_usable, bool(own.obstacle), bool(own.doubt)) for own in listed]
        largest = self._find_largest([value for values in local for value in values])
        self._seconds = {}
        self._candidates = []
        for index, own in enumerate(listed):
            ratio, is_unusable, has_obstacle, has_doubt = largest[4 * index : 4 * index + 4]
            own = own._replace(step_ratio=round(ratio, 3), is_usable=not is_unusable)
            if has_obstacle and not own.obstacle:
                own = own._replace(obstacle="the script of another worker")
            if has_doubt and not own.doubt:
                own = own._replace(doubt="the script of another worker may rely on equal weights")
            self._candidates.append(own)
            if own.method == self._current.method:
                self._current = own

    def _find_challenger(self) -> Candidate | None:
        """Return the untried method that would win if all reached their bounds; None if none would."""
        bounds = self._list_bounds(self._candidates)
        best = self._choose(bounds | self._seconds)
        if best in self._seconds:
            return None
        if self._seconds and not self._can_afford(0.0, _TRIAL_BUDGET):
            champion = self._choose(self._seconds)
            gain = self._seconds[champion] * champion.step_ratio / (bounds[best] * best.step_ratio)
            return best if gain >= _CLEAR_GAIN else None
        return best

    def _pop_undecided(self) -> Candidate | None:
        """Return a method whose duel was put off, and which drift alone may have kept from winning."""
        champion = self._choose(self._seconds)
        while self._undecided:
            rival = self._undecided.pop()
            could_win = self._choose(self._seconds | {rival: self._seconds[rival] / (1 + DRIFT)}) == rival
            if rival != champion and could_win and self._can_afford_block(rival):
                return rival
        return None

    def _list_bounds(self, candidates: Sequence[Candidate]) -> dict[Candidate, float]:
        return {own: self._compute_bound(own) for own in candidates if own.is_allowed}

    def _compute_bound(self, candidate: Candidate) -> float:
        """Return the shortest step that a method could have."""
        bound = max(self._compute, self._compute_transfer(candidate.sent_bytes))
        if candidate.topology != ALLREDUCE:
            return bound
        # Fewer bits take no less encoding, so they can save only what a finer quantizer has waited.
        for finer, seconds in self._seconds.items():
            is_quantizer = finer.topology == ALLREDUCE and is_quantized(finer.averaging)
            if is_quantizer and finer.sent_bytes > candidate.sent_bytes:
                waited = median(step.waited for block in self._blocks[finer] for step in block)
                bound = max(bound, seconds - min(waited, self._compute_transfer(finer.sent_bytes)))
        return bound

    def _challenge(self, challenger: Candidate) -> Steps[None]:
        """Time a method between blocks of the best one so far, until it is clear which of them wins."""
        if not self._seconds:
            self._switch(challenger)
            yield from self._time_block()
            return
        champion = self._choose(self._seconds)
        before = _compute_usual_seconds(self._blocks[champion][-1])
        ratios: list[float] = []
        while True:
            self._switch(challenger)
            seconds = yield from self._time_block(give_up_above=_CLEARLY_SLOWER * before)
            is_clear = self._record_ratio(challenger, champion, [*ratios, seconds / before], DRIFT)
            if is_clear or not self._can_afford_block(champion):
                return
            if not ratios and self._find_challenger():  # which may beat both
                self._undecided = list(dict.fromkeys([*self._undecided, champion, challenger]))
                return

            # With the champion on both sides of a block, a steady drift cancels.
            self._switch(champion)
            after = yield from self._time_block()
            ratios.append(seconds / math.sqrt(before * after))
            before = after
            is_clear = self._record_ratio(challenger, champion, ratios, 0.0)
            if is_clear or len(ratios) == _MAX_ROUNDS or not self._can_afford_block(challenger):
                return

    def _record_ratio(
        self, challenger: Candidate, champion: Candidate, ratios: Sequence[float], drift: float
    ) -> bool:
        """Record a challenger's step, given as multiples of the champion's. Return if the winner is clear."""
        seconds = self._seconds[champion] * median(ratios)
        self._seconds[challenger] = seconds
        error = (drift + 2 * self._estimate_noise() * math.sqrt(1.5 / BLOCK_STEPS)) / math.sqrt(len(ratios))
        if_faster = self._choose(self._seconds | {challenger: seconds / (1 + error)})
        if_slower = self._choose(self._seconds | {challenger: seconds * (1 + error)})
        return if_faster == if_slower or error <= _EXACT_ENOUGH

    def _estimate_noise(self) -> float:
        """Return the share by which the steps of one block differ, as with batches of other lengths."""
        blocks = [_drop_pauses(block) for own in self._blocks.values() for block in own]
        variances = [(stdev(block) / fmean(block)) ** 2 for block in blocks if len(block) > 1]
        return math.sqrt(fmean(variances or [0.0]))

    def _can_afford_block(self, candidate: Candidate) -> bool:
        seconds = (candidate.warm_up + BLOCK_STEPS) * (self._seconds[candidate] - self._find_shortest_step())
        return self._can_afford(seconds + self._compute_switch_seconds(candidate), _REPEAT_BUDGET)

    def _can_afford(self, seconds: float, budget_steps: int) -> bool:
        """Return whether the trial may lose so many more seconds against the best method."""
        shortest = self._find_shortest_step()
        lost = sum(self._trial_seconds) - len(self._trial_seconds) * shortest
        return lost + seconds <= budget_steps * shortest

    def _find_shortest_step(self) -> float:
        bounds = self._list_bounds(self._candidates) | self._seconds
        return bounds[self._choose(bounds)]

    def _settle(self, serial_block: list[Step] | None) -> Steps[None]:
        """Take the winner, and time it until its step is known well enough to print."""
        winner = self._choose(self._seconds)
        blocks = self._blocks[winner]
        is_stale = winner != self._current or blocks[-1] is serial_block
        self._switch(winner)
        if self.engine.prepare_long_run():
            is_stale = True
            self._warm_up = winner.warm_up
        if is_stale:
            yield from self._time_block()
        for _ in range(_MAX_ROUNDS):
            if (
                self._is_link_bound(winner)
                or self._estimate_noise() <= _EXACT_ENOUGH * len(blocks[-1]) ** 0.5
            ):
                break
            blocks[-1] += yield from self._time_steps(self._block_steps)
        step = _find_median_step(blocks[-1])
        self._compute_share = min(1.0, self._compute / (step.seconds - step.waited))

    def _choose(self, seconds: Mapping[Candidate, float]) -> Candidate:
        """Return the method that wins with these steps, and with the time to switch to it."""
        planned = self._job.planned_steps
        horizon = max(planned - self._steps, _SHORTEST_HORIZON) if planned else _USUAL_RUN_STEPS
        costs = {
            own: Cost(seconds[own] + self._compute_switch_seconds(own) / horizon, own.step_ratio)
            for own in sorted(self._candidates, key=lambda own: own.step_ratio)
            if own in seconds
        }
        return rank_methods(costs, 1 + self._job.slack)[0]

    def _compute_switch_seconds(self, candidate: Candidate) -> float:
        """Return how long the link needs to make the workers equal for another method."""
        current = self._current
        stays_streamed = is_stream(current.averaging) and is_stream(candidate.averaging)
        if stays_streamed or candidate.method == current.method:
            return 0.0
        copies = _COPIES_TO_LEAVE_GOSSIP if candidate.topology == ALLREDUCE else 1
        return self._compute_transfer(copies * current.mean_bytes)

    def _switch(self, candidate: Candidate) -> None:
        if candidate.method != self._current.method:
            self.engine.switch(candidate)
            self._warm_up = candidate.warm_up
        self._current = candidate
        self._publish(candidate)

    def _publish(self, method: Candidate) -> None:
        choice = Choice(
            method.averaging, step_ratio=method.step_ratio, topology=method.topology, is_final=False
        )
        if not self.is_trying:
            stock_seconds, is_stock_timed = self._find_stock_seconds()
            passed_over = self._list_passed_over(method)
            choice = choice._replace(
                is_final=True,
                unwatched_steps=self._unwatched_steps,
                step_seconds=_compute_usual_seconds(self._blocks[method][-1]),
                stock_seconds=stock_seconds,
                is_stock_timed=is_stock_timed,
                obstacle=next((own.obstacle for own in passed_over if own.obstacle), ""),
                gossip_doubt=next((own.doubt for own in passed_over if not own.obstacle), ""),
            )
        self.engine.publish(choice, self._link)

    def _find_stock_seconds(self) -> tuple[float, bool]:
        """Return the stock job's step, and whether it was timed. Otherwise it is the bound of its bytes."""
        for method, blocks in self._blocks.items():
            if method.method == (ALLREDUCE, PLAIN) and self._job.is_plain_stock:
                return _compute_usual_seconds([step for block in blocks for step in block]), True
        return 0.0 if self._link.is_lower_bound else self._compute_transfer(self._job.stock_bytes), False

    def _list_passed_over(self, chosen: Candidate) -> list[Candidate]:
        """Return the methods that the run may not take, but that might be much sooner. The best is first."""
        limit = self._seconds[chosen] * chosen.step_ratio / _CLEAR_GAIN
        barred = [own for own in self._candidates if own.is_usable and not own.is_allowed]
        to_loss = {own: self._compute_bound(own) * own.step_ratio for own in barred}
        return sorted((own for own in barred if to_loss[own] <= limit), key=to_loss.__getitem__)

    # ---- watching ----

    def _watch(self) -> Steps[None]:
        """Try methods again whenever the link or the step has changed for good."""
        trials: list[int] = []
        while True:
            # Each recent trial doubles the wait, so that a link which keeps changing makes no run flap.
            trials = [step for step in trials if self._steps - step < _CALM_STEPS]
            patience = 2 ** max(1, len(trials))
            timed = self._blocks.get(self._current)
            usual = _find_median_step(timed[-1]) if timed else (yield from self._time_window(0))[0]
            self._link, windows = yield from wait_for_change(
                self._time_window, self._measure_link, self._current, self._link, usual, patience
            )
            self._unwatched_steps = windows * (WINDOW_STEPS + self._answer_steps) + _ANSWER_STEPS
            trials.append(self._steps)
            self._job = self.engine.describe_job()._replace(planned_steps=self._job.planned_steps)
            self._warm_up = 1  # gossip counts the link's test among the next step's waits
            yield from self._try_methods()

    def _measure_link(self) -> LinkBandwidth:
        return self.engine.measure_link()  # the engine's own method would keep a supervisor alive

    @property
    def _answer_steps(self) -> int:
        return max(_ANSWER_STEPS, self._current.warm_up)

    def _time_window(self, probe_bytes: int) -> Steps[tuple[Step, float]]:
        """Return the workers' usual step, and the bits per second of a probe. No step waits for either."""
        local = []
        self._read_step(is_exact=False)
        for _ in range(WINDOW_STEPS):
            yield
            local.append(self._read_step(is_exact=False))
        collect = self._lookout.post(_find_median_step(local), probe_bytes, self.engine.gather)
        for _ in range(self._answer_steps):
            yield
        rows, probed = collect()
        return _join_workers([Step(*row) for row in rows]), probed

    # ---- timing ----

    @property
    def _block_steps(self) -> int:
        return BLOCK_STEPS if self._current.topology == ALLREDUCE else GOSSIP_BLOCK_STEPS

    def _time_block(self, give_up_above: float = math.inf) -> Steps[float]:
        """Time and record some steps of the current method, and return their usual seconds."""
        warm_up = yield from self._skip_warm_up()
        steps = yield from self._time_steps(1)
        # One slow step may have evaluated, but hardly two in a row.
        is_hopeless = min(step.seconds for step in (*warm_up[-1:], *steps)) > give_up_above
        if not (is_hopeless or self._is_link_bound(self._current)):
            steps += yield from self._time_steps(self._block_steps - 1)
        return self._record_block(steps)

    def _record_block(self, steps: list[Step]) -> float:
        seconds = _compute_usual_seconds(steps)
        self._blocks.setdefault(self._current, []).append(steps)
        self._seconds.setdefault(self._current, seconds)
        # A run's first steps are often slower than all later ones.
        self._compute = min(self._compute, median(step.seconds - step.waited for step in steps))
        return seconds

    def _skip_warm_up(self) -> Steps[list[Step]]:
        steps = yield from self._time_steps(self._warm_up)
        self._warm_up = 0
        return steps

    def _time_steps(self, count: int) -> Steps[list[Step]]:
        """Return the next steps, each joined from those of all workers."""
        local: list[float] = []
        for _ in range(count):
            yield
            local += self._read_step(is_exact=True)
        if not local:
            return []
        rows = self.engine.gather(local)
        self._read_step(is_exact=True)  # a long run has no such gather
        steps = [_join_workers([Step(*row[k : k + 2]) for row in rows]) for k in range(0, len(local), 2)]
        self._trial_seconds += [step.seconds for step in steps]
        return steps

    def _read_step(self, is_exact: bool) -> Step:
        """Return this process's time since the last call. Only an exact one waits for the device."""
        now = read_clock_after_device_sync(self._device) if is_exact else time.perf_counter()
        waited = self.engine.read_waits()
        began, waited_before = self._last_reading
        self._last_reading = (now, waited)
        seconds = now - began
        waited = max(0.0, waited - waited_before)
        if is_exact and waited > seconds:  # some belong to an earlier step
            waited = 0.0
        return Step(seconds, min(waited, 0.999 * seconds))

    def _compute_transfer(self, nbytes: float) -> float:
        return 8 * nbytes / self._link.bits_per_second

    def _is_link_bound(self, candidate: Candidate) -> bool:
        return self._compute_transfer(candidate.sent_bytes) > _LINK_BOUND * self._compute

    def _find_largest(self, values: Sequence[float]) -> list[float]:
        return [max(column) for column in zip(*self.engine.gather(values), strict=True)]


def _join_workers(steps: Sequence[Step]) -> Step:
    """Return the run's step. Its wait is that of the slowest worker, which waits only for the link."""
    seconds = fmean(step.seconds for step in steps)
    compute = max(step.seconds - step.waited for step in steps)
    return Step(seconds, max(0.0, seconds - compute))


def _find_median_step(steps: Sequence[Step]) -> Step:
    return Step(median(step.seconds for step in steps), median(step.waited for step in steps))


def _drop_pauses(steps: Sequence[Step]) -> list[float]:
    limit = _PAUSE * median(step.seconds for step in steps)
    return [step.seconds for step in steps if step.seconds <= limit]


def _compute_usual_seconds(steps: Sequence[Step]) -> float:
    return fmean(_drop_pauses(steps))
