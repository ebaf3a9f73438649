"""Asynchronous algorithms as rules for gradient and message events.

On unequal data, SwarmSGD and the servers weigh a worker's data by its number of steps. ADSGD does not, and in
LayUp a slow worker gathers push-sum weight, which about cancels that bias. At one learning rate those two
move the mean further per gradient than D-PSGD, so tune each method before comparing them.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from hf_decentral.errors import out_of_range_error
from hf_decentral.job.planner.links import NetworkCostModel
from hf_decentral.tools.simulator.pairs import NO_PARTNER, PairwiseGossipSimulator, Replicas
from hf_decentral.topology.base import Topology
from hf_decentral.utils.names import NameRegistry, ParsedCallExpression, RegistryEntry, parse_call_expression

BACKWARD_SHARE = 2 / 3  # of a step's compute time
DELAYS = ("sublinear", "linear", "polynomial")  # how fast the delays of DecayingLRParameterServer may grow


class AsyncMessagingAlgorithm(PairwiseGossipSimulator):
    """Base class of simulated asynchronous algorithms whose workers send one-way messages.

    A message holds its tensors by reference, so neither sender nor receiver may modify them.

    Messages queue on the sending host's uplink and the receiving host's downlink, and a step cannot end
    before those of the previous one have arrived. Messages to a dead worker are dropped. Checkpoints hold
    those in flight, so resuming is exact.
    """

    # The attributes of a subclass to checkpoint; their names are stored as keys.
    saved_attributes: tuple[str, ...] = ()

    def attach_replicas(
        self, replicas: Replicas, topology: Topology, period: int, layers: Sequence[slice]
    ) -> None:
        """Give the algorithm the workers' parameters and topology; call it before :meth:`init_state`.

        ``layers`` are each layer's slice of the flat parameters, in forward order.
        """
        self._replicas = replicas
        self._x = replicas.x
        self._topology = topology
        self._period = period
        self._layers = layers
        hosts = list(self._cluster.hosts or range(len(self._x)))
        self._hosts = (*hosts, max(hosts) + 1)  # node W is a server on its own host
        self._links = NetworkCostModel(replace(self._cluster, hosts=self._hosts), len(self._hosts))
        self._lives.append(0)
        self._free_at.append(0.0)
        self._busy: dict[tuple[str, bool, int], float] = {}
        self._mail: dict[int, tuple[int, tuple[Any, ...]]] = {}
        self._posted = self._sent = 0

    def init_state(self, *arguments: Any) -> None:
        """Initialize the algorithm's state before the first step; a hook for subclasses.

        ``arguments`` are parsed from the string that selects the algorithm, such as the 4 of ``"server(4)"``.
        """

    @property
    def sent_bytes(self) -> float:
        """The total bytes sent so far, a parameter server's included, divided by the number of workers."""
        return super().sent_bytes + self._sent / len(self._x)

    def state_dict(self) -> dict[str, Any]:
        """Return the event queue, the messages in flight and the algorithm's state; tensors are not
        copied.
        """
        names = ("_busy", "_mail", "_posted", "_sent", *self.saved_attributes)
        return {**super().state_dict(), "rule": {name: getattr(self, name) for name in names}}

    def load_state_dict(self, state: Any) -> None:
        """Restore the state returned by :meth:`state_dict`."""
        super().load_state_dict(state)
        vars(self).update(state["rule"])

    def _schedule_step(self, worker: int, gradient_ready_at: float) -> float:
        # Messages overlap with one step at most; otherwise a slow link would queue them without bound.
        return max(gradient_ready_at, math.nextafter(self._free_at[worker], math.inf))

    def _send(self, sender: int, receiver: int, values: Tensor, *extra: Any) -> None:
        """Simulate sending ``values``: occupy the sender's uplink and the receiver's downlink, and schedule
        the arrival.
        """
        latency = self._links.estimate_pair_exchange_seconds(sender, receiver, 0)
        seconds = self._links.estimate_pair_exchange_seconds(sender, receiver, values.nbytes) - latency
        remote = self._hosts[sender] != self._hosts[receiver]
        occupied = seconds * (self._cluster.alone if remote else 1)
        done = self.seconds + seconds
        for direction, node in (("up", sender), ("down", receiver)):
            link = direction, remote, self._hosts[node] if remote else node
            self._busy[link] = max(self.seconds, self._busy.get(link, 0.0)) + occupied
            done = max(done, self._busy[link])
        self._free_at[sender] = max(self._free_at[sender], done + latency)
        self._sent += values.nbytes
        self._schedule_message_delivery(done + latency, receiver, sender, values, *extra)

    def _schedule_message_delivery(self, time: float, receiver: int, *message: Any) -> None:
        self._posted += 1
        self._mail[self._posted] = self._lives[receiver], message
        self._schedule_message_arrival(time, receiver, self._posted)

    def _on_message_arrival(self, worker: int, message_id: int) -> None:
        life, message = self._mail.pop(message_id)
        if life == self._lives[worker]:
            self._receive_message(worker, *message)

    def _receive_message(self, worker: int, *message: Any) -> None:
        raise NotImplementedError

    def _compute_optimizer_update(self, worker: int, start_params: Tensor) -> Tensor:
        """Run the worker's optimizer step from ``start_params``, and return the resulting parameter change
        without applying it to the worker.
        """
        kept = self._x[worker].clone()
        start_params = start_params.clone()
        self._x[worker] = start_params
        self._replicas.step(worker)
        update = self._x[worker] - start_params
        self._x[worker] = kept
        return update

    def _is_communication_step(self, worker: int) -> bool:
        return (self.steps[worker] + 1) % self._period == 0


class SwarmSGD(AsyncMessagingAlgorithm):
    """Non-blocking SwarmSGD: a worker accumulates local steps privately, while other workers may average with
    a published copy of its parameters.

    After ``period`` steps it averages its copy with a random neighbour's, and adds the steps to its own. The
    copies are evaluated, and a period of 1 gives AD-PSGD. The rule follows a third party's code, without
    quantization.
    """

    saved_attributes = ("_start", "_delta")

    def init_state(self, *arguments: Any) -> None:
        """Snapshot each worker's initial parameters, and zero the buffer in which it accumulates its
        optimizer updates between averages.
        """
        self._start = self._x.clone()
        self._delta = torch.zeros_like(self._x)

    def _reset_worker(self, worker: int) -> None:
        self._start[worker] = self._x[worker]
        self._delta[worker] = 0

    def _schedule_step(self, worker: int, gradient_ready_at: float) -> float:
        self._replicas.copies[worker] = self._start[worker] + self._delta[worker]
        return (
            PairwiseGossipSimulator._schedule_step(self, worker, gradient_ready_at)
            if self._is_communication_step(worker)
            else gradient_ready_at
        )

    def _apply_gradient(self, worker: int, replicas: Replicas) -> bool:
        self._delta[worker] += self._compute_optimizer_update(
            worker, self._start[worker] + self._delta[worker]
        )
        if self._is_communication_step(worker):
            self._average_with_partner(worker, replicas)
            self._x[worker] += self._delta[worker]
            self._reset_worker(worker)
        return True


class LatestNeighbourModelGossip(AsyncMessagingAlgorithm):
    """Asynchronous decentralized SGD (ADSGD): a worker averages with the newest model received from each
    neighbour, takes a step, and sends the result to its neighbours.

    ``x_i <- w_ii x_i + sum_j w_ij newest_ij - lr g_i``, where ``w`` is the mean of the topology's rounds.
    With exact gradients its fixed point is that of synchronous gossip, whatever the speeds. The rule follows
    a review of the paper.
    """

    saved_attributes = ("_newest",)

    def init_state(self, *arguments: Any) -> None:
        """Compute the mixing weights, as the mean of the topology's mixing matrices, and store the
        neighbours' initial parameters as the newest models that each worker has received.
        """
        rounds = self._topology.rounds()
        total = torch.as_tensor(sum(round.matrix(torch.float64) for round in rounds))
        self._weights = (total / len(rounds)).tolist()
        start = self._x.clone().unbind()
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

    def _receive_message(self, worker: int, *message: Any) -> None:
        sender, model = message
        self._newest[worker][sender] = model


class LayerwisePushGossip(AsyncMessagingAlgorithm):
    """Layer-wise asynchronous gossip, modelled on the LayUp algorithm: each layer is updated right after its
    backward pass and sent to a random neighbour.

    The sender halves the layer's weight ``w_i``, and the receiver sets
    ``x_j <- (w_j x_j + w_i x_i) / (w_j + w_i);  w_j += w_i``. A layer is a module with parameters, and takes
    a share of backward by its size. Gradients are taken at the parameters of the step's start. The rule
    follows the paper's abstract.
    """

    saved_attributes = ("_weights",)

    def init_state(self, *arguments: Any) -> None:
        """Set every push-sum weight to 1: the scalar that says how much a worker's parameters count in an
        average.

        A worker has one per layer, because layers from several senders can arrive interleaved.
        """
        self._weights = [[1.0] * len(self._layers) for _ in self._x]

    def _schedule_step(self, worker: int, gradient_ready_at: float) -> float:
        ends = super()._schedule_step(worker, gradient_ready_at)
        backward = BACKWARD_SHARE * (gradient_ready_at - self.seconds)
        for layer in range(len(self._layers) - 1, 0, -1):  # timers, as messages to itself
            remaining = backward * self._layers[layer].start / self._x.shape[1]
            self._schedule_message_delivery(ends - remaining, worker, worker, None, layer, 0.0)
        return ends

    def _apply_gradient(self, worker: int, replicas: Replicas) -> bool:
        self._update_and_send_layer(worker, 0)
        return True

    def _update_and_send_layer(self, worker: int, layer: int) -> None:
        columns = self._layers[layer]
        update = self._replicas.copies[worker]
        if layer == len(self._layers) - 1:
            self._compute_gradient(worker, self._replicas)
            update.copy_(self._compute_optimizer_update(worker, self._x[worker]))
        self._x[worker, columns] += update[columns]
        if (peer := self._draw_random_partner(worker)) != NO_PARTNER:
            self._weights[worker][layer] /= 2
            self._send(worker, peer, self._x[worker, columns].clone(), layer, self._weights[worker][layer])

    def _receive_message(self, worker: int, *message: Any) -> None:
        sender, values, layer, weight = message
        if sender == worker:
            self._update_and_send_layer(worker, layer)
        elif weight:  # it underflows in a worker that receives nothing for 1,000 steps
            self._weights[worker][layer] += weight
            self._x[worker, self._layers[layer]].lerp_(values, weight / self._weights[worker][layer])


class ParameterServer(AsyncMessagingAlgorithm):
    """An asynchronous parameter server, modelled on lock-free DPSGD. It applies the workers' updates once a
    set number of them, the quorum, have arrived.

    Under ``server(QUORUM, RATE, THREADS)`` each of ``n`` workers fetches the model ``z``, and sends the sum
    of ``period`` steps. The server sets ``z += RATE / n * sum(updates)``, and replies to their senders. It
    has a host and link of its own, and ``z`` is evaluated. ``server(n, 1, 1)`` is local SGD.

    The rule follows the paper's abstract. Threads save no time here: they only make each gradient miss the
    worker's last ``THREADS - 1`` steps.
    """

    saved_attributes = ("model", "_fetched", "_recent", "_waiting", "_version")

    def init_state(self, *arguments: Any) -> None:
        """Create the server's model from the initial parameters.

        ``arguments`` are the number of updates that the server waits for, its learning rate, and the number
        of simulated training threads per worker.
        """
        self._quorum, self._rate, self._threads = arguments
        self._server = workers = len(self._x)
        if self._quorum > workers:
            raise out_of_range_error(
                "quorum", self._quorum, f"at most {workers}, the workers", "try 'server(1)'"
            )
        self.model = self._x[0].clone()
        self._version = 0
        self._fetched = [self.model] * workers
        self._recent = [[self.model] for _ in range(workers)]
        self._waiting: list[tuple[Any, ...]] = []

    def _set_worker_parameters(self, worker: int, flat_params: Tensor) -> None:
        self._x[worker] = flat_params
        self._fetched[worker] = flat_params
        self._recent[worker] = [flat_params]

    def _reset_worker(self, worker: int) -> None:
        self._set_worker_parameters(worker, self.model)

    def _on_worker_death(self, worker: int) -> None:
        self._apply_updates_if_quorum()  # the others may have waited for this one

    def _schedule_step(self, worker: int, gradient_ready_at: float) -> float:
        self._replicas.copies[worker] = self._recent[worker][0]  # the other threads have stepped since
        return gradient_ready_at

    def _apply_gradient(self, worker: int, replicas: Replicas) -> bool:
        replicas.step(worker)
        if self._is_communication_step(worker):
            self._send(worker, self._server, self._x[worker] - self._fetched[worker], self._lives[worker])
            return False
        self._recent[worker] = [*self._recent[worker], self._x[worker].clone()][-self._threads :]
        return True

    def _receive_message(self, worker: int, *message: Any) -> None:
        if worker == self._server:
            self._waiting.append(message)
            self._apply_updates_if_quorum()
        else:
            self._set_worker_parameters(worker, message[1])
            self._start_step(worker, self._replicas)

    def _apply_updates_if_quorum(self) -> None:
        if len(self._waiting) < min(self._quorum, len(self._x) - len(self._absent)):
            return
        total = sum(delta for _, delta, _ in self._waiting)
        self.model = self.model + self._rate * self._compute_lr_decay_factor() / len(self._x) * total
        self._version += 1
        for worker, _, life in self._waiting:
            if life == self._lives[worker]:
                self._send(self._server, worker, self.model)
        self._waiting = []

    def _compute_lr_decay_factor(self) -> float:
        return 1.0


class DecayingLRParameterServer(ParameterServer):
    """An asynchronous parameter server whose learning rate decays with time t to tolerate growing delays: as
    1/t, 1/(t log t) or 1/(t log t log log t).

    Each gradient is applied as it arrives. The rule follows a third party's formalization, without its
    projection. The simulator's own delays come from compute times and links, and do not grow.
    """

    def init_state(self, *arguments: Any) -> None:
        """Create the server's model, and choose its learning rate schedule.

        ``arguments[0]`` says how fast the workers' delays are assumed to grow (one of ``DELAYS``); faster
        growth selects a faster decay. ``arguments[1]`` is the number of server updates per unit of the
        schedule's time.
        """
        super().init_state(1, 1.0, 1)
        self._logarithms = DELAYS.index(arguments[0])
        self._unit = arguments[1]

    def _compute_lr_decay_factor(self) -> float:
        factors = [1 + self._version / self._unit]
        for _ in range(self._logarithms):
            factors.append(1 + math.log(factors[-1]))
        return float(1 / math.prod(factors))


TABLE = NameRegistry(
    "event rule",
    {
        "swarm": RegistryEntry(SwarmSGD, "swarm, without arguments"),
        "mailbox": RegistryEntry(LatestNeighbourModelGossip, "mailbox, without arguments"),
        "layer_push": RegistryEntry(LayerwisePushGossip, "layer_push, without arguments"),
        "server": RegistryEntry(
            ParameterServer,
            "server(QUORUM, RATE, THREADS), all above 0, QUORUM and THREADS whole numbers",
            (2, 1.0, 2),
        ),
        "decaying_server": RegistryEntry(
            DecayingLRParameterServer,
            f"decaying_server({'|'.join(DELAYS)}, UPDATES), with UPDATES above 0",
            ("sublinear", 1000.0),
        ),
    },
)


def parse_async_algorithm(text: str) -> tuple[RegistryEntry, tuple[Any, ...]]:
    """Parse the name of an asynchronous algorithm, such as ``"server(4)"``; return its registry entry and its
    arguments, with defaults filled in.
    """
    row = TABLE[text.partition("(")[0].strip()]
    error = out_of_range_error("averaging", text, row.summary, "correct the arguments, or leave them out")
    try:
        given = [
            a.name if isinstance(a, ParsedCallExpression) else a
            for a in parse_call_expression(text).arguments or ()
        ]
    except ValueError:
        raise error from None
    if len(given) > len(row.defaults) or not all(map(_is_valid_algorithm_argument, given, row.defaults)):
        raise error
    return row, (*given, *row.defaults[len(given) :])


def _is_valid_algorithm_argument(value: Any, default: Any) -> bool:
    if isinstance(default, str):
        return value in DELAYS
    return type(value) in (int, type(default)) and 0 < value < math.inf
