"""Asynchronous algorithms as rules for gradient and message events; see docs/algorithms/own_pace.md."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from hf_decentral.errors import out_of_range
from hf_decentral.names import Call, Row, Table, parse
from hf_decentral.simulator.pairs import NO_PARTNER, Pairs, Replicas
from hf_decentral.timing.links import Links
from hf_decentral.topology.base import Topology

BACKWARD_SHARE = 2 / 3  # of a step's compute time
DELAYS = ("sublinear", "linear", "polynomial")  # how fast the delays of DecayingServer may grow


class EventRule(Pairs):
    """An event loop with one-way messages. Tensors in messages are shared, so never modify them."""

    # The attributes of a subclass to checkpoint; their names are stored as keys.
    saved_attributes: tuple[str, ...] = ()

    def attach_replicas(
        self, replicas: Replicas, topology: Topology, period: int, layers: Sequence[slice]
    ) -> None:
        """Attach the replicas before :meth:`init_state`; ``layers`` are column slices in forward order."""
        self._replicas, self._x = replicas, replicas.x
        self._topology, self._period, self._layers = topology, period, layers
        hosts = list(self._cluster.hosts or range(len(self._x)))
        self._hosts = (*hosts, max(hosts) + 1)  # node W is a server on its own host
        self._links = Links(replace(self._cluster, hosts=self._hosts), len(self._hosts))
        self._lives.append(0)
        self._free_at.append(0.0)
        self._busy: dict[tuple[str, bool, int], float] = {}
        self._mail: dict[int, tuple[int, tuple[Any, ...]]] = {}
        self._posted = self._sent = 0

    def init_state(self, *arguments: Any) -> None:
        """Create the rule's state from its arguments, such as the 4 of ``server(4)``."""

    @property
    def sent_bytes(self) -> float:
        """All bytes sent so far, a server's included, per worker."""
        return super().sent_bytes + self._sent / len(self._x)

    def state_dict(self) -> dict[str, Any]:
        """Return the queue, the messages in flight and the rule's state; tensors are not copied."""
        names = ("_busy", "_mail", "_posted", "_sent", *self.saved_attributes)
        return {**super().state_dict(), "rule": {name: getattr(self, name) for name in names}}

    def load_state_dict(self, state: Any) -> None:
        """Restore the state returned by :meth:`state_dict`."""
        super().load_state_dict(state)
        vars(self).update(state["rule"])

    def _schedule_step(self, worker: int, computed: float) -> float:
        # Messages overlap with one step at most; otherwise a slow link would queue them without bound.
        return max(computed, math.nextafter(self._free_at[worker], math.inf))

    def _send(self, sender: int, receiver: int, values: Tensor, *extra: Any) -> None:
        """Queue a message on the sender's uplink and the receiver's downlink."""
        latency = self._links.pair_seconds(sender, receiver, 0)
        seconds = self._links.pair_seconds(sender, receiver, values.nbytes) - latency
        remote = self._hosts[sender] != self._hosts[receiver]
        occupied, done = seconds * (self._cluster.alone if remote else 1), self.seconds + seconds
        for direction, node in (("up", sender), ("down", receiver)):
            link = direction, remote, self._hosts[node] if remote else node
            self._busy[link] = max(self.seconds, self._busy.get(link, 0.0)) + occupied
            done = max(done, self._busy[link])
        self._free_at[sender] = max(self._free_at[sender], done + latency)
        self._sent += values.nbytes
        self._deliver_at(done + latency, receiver, sender, values, *extra)

    def _deliver_at(self, time: float, receiver: int, *message: Any) -> None:
        self._posted += 1
        self._mail[self._posted] = self._lives[receiver], message
        self._schedule_arrival(time, receiver, self._posted)

    def _on_arrival(self, worker: int, number: int) -> None:
        life, message = self._mail.pop(number)
        if life == self._lives[worker]:
            self._receive(worker, *message)

    def _receive(self, worker: int, *message: Any) -> None:
        raise NotImplementedError

    def _compute_update(self, worker: int, at: Tensor) -> Tensor:
        """Return the optimizer's step from ``at``, without moving the worker."""
        kept, at = self._x[worker].clone(), at.clone()
        self._x[worker] = at
        self._replicas.step(worker)
        update = self._x[worker] - at
        self._x[worker] = kept
        return update

    def _ends_period(self, worker: int) -> bool:
        return (self.steps[worker] + 1) % self._period == 0


class Swarm(EventRule):
    """Non-blocking SwarmSGD: partners average the public copy ``x`` while its owner steps in private."""

    saved_attributes = ("_start", "_delta")

    def init_state(self, *arguments: Any) -> None:
        """Start with no accumulated local updates."""
        self._start, self._delta = self._x.clone(), torch.zeros_like(self._x)

    def _reset_worker(self, worker: int) -> None:
        self._start[worker], self._delta[worker] = self._x[worker], 0

    def _schedule_step(self, worker: int, computed: float) -> float:
        self._replicas.copies[worker] = self._start[worker] + self._delta[worker]
        return Pairs._schedule_step(self, worker, computed) if self._ends_period(worker) else computed

    def _apply_gradient(self, worker: int, replicas: Replicas) -> bool:
        self._delta[worker] += self._compute_update(worker, self._start[worker] + self._delta[worker])
        if self._ends_period(worker):
            self._average_with_partner(worker, replicas)
            self._x[worker] += self._delta[worker]
            self._reset_worker(worker)
        return True


class Mailbox(EventRule):
    """ADSGD: mix with the newest model received from each neighbour, step, and send the result."""

    saved_attributes = ("_newest",)

    def init_state(self, *arguments: Any) -> None:
        """Compute the mixing weights as the mean of the topology's rounds."""
        rounds = self._topology.rounds()
        total = torch.as_tensor(sum(round.matrix(torch.float64) for round in rounds))
        self._weights, start = (total / len(rounds)).tolist(), self._x.clone().unbind()
        self._newest = [{j: start[j] for j in near} for near in self._partners]

    def _reset_worker(self, worker: int) -> None:
        self._newest[worker].clear()
        for box in self._newest:
            box.pop(worker, None)

    def _apply_gradient(self, worker: int, replicas: Replicas) -> bool:
        before = self._x[worker].clone()
        for j, model in self._newest[worker].items():
            if j not in self._absent:
                self._x[worker].add_(model - before, alpha=self._weights[worker][j])
        replicas.step(worker)
        model = self._x[worker].clone()
        for j in self._partners[worker]:
            if self._weights[j][worker] and j not in self._absent:
                self._send(worker, j, model)
        return True

    def _receive(self, worker: int, *message: Any) -> None:
        sender, model = message
        self._newest[worker][sender] = model


class LayerPush(EventRule):
    """LayUp as we interpret it: each layer is updated after its backward and pushed to a neighbour."""

    saved_attributes = ("_weights",)

    def init_state(self, *arguments: Any) -> None:
        """Keep a push-sum weight per layer, because the messages of several senders interleave."""
        self._weights = [[1.0] * len(self._layers) for _ in self._x]

    def _schedule_step(self, worker: int, computed: float) -> float:
        ends, backward = super()._schedule_step(worker, computed), BACKWARD_SHARE * (computed - self.seconds)
        for layer in range(len(self._layers) - 1, 0, -1):  # timers, as messages to itself
            remaining = backward * self._layers[layer].start / self._x.shape[1]
            self._deliver_at(ends - remaining, worker, worker, None, layer, 0.0)
        return ends

    def _apply_gradient(self, worker: int, replicas: Replicas) -> bool:
        self._push_layer(worker, 0)
        return True

    def _push_layer(self, worker: int, layer: int) -> None:
        columns, update = self._layers[layer], self._replicas.copies[worker]
        if layer == len(self._layers) - 1:
            self._compute_gradient(worker, self._replicas)
            update.copy_(self._compute_update(worker, self._x[worker]))
        self._x[worker, columns] += update[columns]
        if (peer := self._draw_partner(worker)) != NO_PARTNER:
            self._weights[worker][layer] /= 2
            self._send(worker, peer, self._x[worker, columns].clone(), layer, self._weights[worker][layer])

    def _receive(self, worker: int, *message: Any) -> None:
        sender, values, layer, weight = message
        if sender == worker:
            self._push_layer(worker, layer)
        elif weight:  # it underflows in a worker that receives nothing for 1,000 steps
            self._weights[worker][layer] += weight
            self._x[worker, self._layers[layer]].lerp_(values, weight / self._weights[worker][layer])


class Server(EventRule):
    """Lock-free DPSGD as we interpret it: a server applies the workers' updates, ``quorum`` at a time."""

    saved_attributes = ("model", "_fetched", "_recent", "_waiting", "_version")

    def init_state(self, *arguments: Any) -> None:
        """Set the quorum, the server's learning rate and the number of threads per worker."""
        self._quorum, self._rate, self._threads = arguments
        self._server = workers = len(self._x)
        if self._quorum > workers:
            raise out_of_range("quorum", self._quorum, f"at most {workers}, the workers", "try 'server(1)'")
        self.model, self._version = self._x[0].clone(), 0
        self._fetched = [self.model] * workers
        self._recent = [[self.model] for _ in range(workers)]
        self._waiting: list[tuple[Any, ...]] = []

    def _set_model(self, worker: int, model: Tensor) -> None:
        self._x[worker], self._fetched[worker], self._recent[worker] = model, model, [model]

    def _reset_worker(self, worker: int) -> None:
        self._set_model(worker, self.model)

    def _on_death(self, worker: int) -> None:
        self._apply_if_quorum()  # the others may have waited for this one

    def _schedule_step(self, worker: int, computed: float) -> float:
        self._replicas.copies[worker] = self._recent[worker][0]  # the other threads have stepped since
        return computed

    def _apply_gradient(self, worker: int, replicas: Replicas) -> bool:
        replicas.step(worker)
        if self._ends_period(worker):
            self._send(worker, self._server, self._x[worker] - self._fetched[worker], self._lives[worker])
            return False
        self._recent[worker] = [*self._recent[worker], self._x[worker].clone()][-self._threads :]
        return True

    def _receive(self, worker: int, *message: Any) -> None:
        if worker == self._server:
            self._waiting.append(message)
            self._apply_if_quorum()
        else:
            self._set_model(worker, message[1])
            self._start_step(worker, self._replicas)

    def _apply_if_quorum(self) -> None:
        if len(self._waiting) < min(self._quorum, len(self._x) - len(self._absent)):
            return
        total = sum(delta for _, delta, _ in self._waiting)
        self.model = self.model + self._rate * self._compute_decay() / len(self._x) * total
        self._version += 1
        for worker, _, life in self._waiting:
            if life == self._lives[worker]:
                self._send(self._server, worker, self.model)
        self._waiting = []

    def _compute_decay(self) -> float:
        return 1.0


class DecayingServer(Server):
    """Asynchronous SGD whose rate decays as 1/t, 1/(t log t) or 1/(t log t log log t) as delays grow."""

    def init_state(self, *arguments: Any) -> None:
        """Set how fast delays grow (one of ``DELAYS``), and how many updates make one unit of t."""
        super().init_state(1, 1.0, 1)
        self._logarithms, self._unit = DELAYS.index(arguments[0]), arguments[1]

    def _compute_decay(self) -> float:
        factors = [1 + self._version / self._unit]
        for _ in range(self._logarithms):
            factors.append(1 + math.log(factors[-1]))
        return float(1 / math.prod(factors))


TABLE = Table(
    "event rule",
    {
        "swarm": Row(Swarm, "swarm, without arguments"),
        "mailbox": Row(Mailbox, "mailbox, without arguments"),
        "layer_push": Row(LayerPush, "layer_push, without arguments"),
        "server": Row(
            Server,
            "server(QUORUM, RATE, THREADS), all above 0, QUORUM and THREADS whole numbers",
            (2, 1.0, 2),
        ),
        "decaying_server": Row(
            DecayingServer,
            f"decaying_server({'|'.join(DELAYS)}, UPDATES), with UPDATES above 0",
            ("sublinear", 1000.0),
        ),
    },
)


def parse_rule(text: str) -> tuple[Row, tuple[Any, ...]]:
    """Parse a text such as ``"server(4)"`` into its row of ``TABLE`` and its arguments, with defaults."""
    row = TABLE[text.partition("(")[0].strip()]
    error = out_of_range("averaging", text, row.summary, "correct the arguments, or leave them out")
    try:
        given = [a.name if isinstance(a, Call) else a for a in parse(text).arguments or ()]
    except ValueError:
        raise error from None
    if len(given) > len(row.defaults) or not all(map(_is_valid_argument, given, row.defaults)):
        raise error
    return row, (*given, *row.defaults[len(given) :])


def _is_valid_argument(value: Any, default: Any) -> bool:
    if isinstance(default, str):
        return value in DELAYS
    return type(value) in (int, type(default)) and 0 < value < math.inf
