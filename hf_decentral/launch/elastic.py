"""Watch the workers of a run that goes on without a lost machine, and restart them after a failure."""

from __future__ import annotations

import math
import re
import signal
import time
from collections.abc import Callable

from hf_decentral.launch.messages import Done, Failure, Offer, Stop
from hf_decentral.launch.options import Options
from hf_decentral.launch.output import say
from hf_decentral.launch.session import Session
from hf_decentral.launch.signals import Signals
from hf_decentral.launch.supervisor import (
    FAILED,
    STOP_SIGNALS,
    describe_failure,
    find_cause,
    read_stop_signal,
    wait_for,
)
from hf_decentral.launch.workers import Workers

_SIBLING_SECONDS = 2.0  # the worker that has failed first may exit last
_LATE_SECONDS = 30.0
# A restart would meet these again.
_PERMANENT = re.compile(r"^(Settings|Topology|Data|Parameter)Error \(worker", re.MULTILINE)


class CutOff(Exception):
    """This machine has lost the first one, and its workers have saved. It joins again."""


class ElasticSupervisor:
    """Runs this machine's workers. A signal stops only them, except on the first machine.

    Args:
        join_line: what a lost machine runs to return; only the first machine shows it.
    """

    def __init__(
        self, session: Session, offer: Offer, options: Options, signals: Signals, join_line: str = ""
    ) -> None:
        self._session, self._offer, self._options, self._signals = session, offer, options, signals
        self._state, self._join_line = session.state, join_line
        self._is_first = session.me == offer.sender
        self._told_failures = len(self._state.failures)
        self._told_machines = {*self._state.machines}
        self._told_gone = {*self._state.gone}
        self._remind_at = math.inf
        self._is_permanent = False

    def run(self, start: Callable[[], Workers]) -> int:
        """Return the launcher's exit status.

        Raises:
            CutOff: the first machine was lost.
        """
        if not self._options.attached:
            self._session.duties.append(self._tell_news)
        status, limit = FAILED, self._options.max_restarts
        for restart in range(limit + 1):
            if restart:
                say(f"Restarting this machine's workers ({restart} of {limit}).")
            workers = start()
            try:
                status = self._watch(workers)
            finally:
                workers.kill()
            if status != FAILED or self._is_permanent or self._has_finished():
                break
        else:
            say("This machine's workers are not restarted again; see --max-restarts.")
        return self._serve_others(status) if self._is_first else status

    def _stop_signal(self) -> int:
        stops = (s.signal for s in self._state.stops if s.sender == self._offer.sender)
        return self._signals.received or next((number for number in stops if number in STOP_SIGNALS), 0)

    def _is_impatient(self) -> bool:
        if self._signals.impatient and self._is_first:
            self._session.log.post(Stop(self._session.me, int(signal.SIGINT), True))
        return self._signals.impatient or any(stop.at_once for stop in self._state.stops)

    def _watch(self, workers: Workers) -> int:
        session = self._session
        while not any(end.status for end in workers.poll()):
            if workers.have_ended() and not any(end.status for end in workers.poll()):
                session.log.post(Done(session.me))
                return 0
            if number := self._stop_signal():
                return self._stop(workers, number)
            if reason := session.lost_contact(self._offer.silence_seconds):
                say(f"The first machine was lost: {reason}.")
                status = self._stop(workers, int(signal.SIGTERM))
                if self._options.attached or self._signals.received:
                    return status
                raise CutOff
            self._remind_of_end()
            session.poll()
        if number := self._stop_signal() or max(map(read_stop_signal, workers.poll())):
            return self._stop(workers, number)
        wait_for(session, workers.have_ended, _SIBLING_SECONDS)
        failures = [
            Failure(session.me, end.describe(), end.excerpt()) for end in workers.poll() if end.status
        ]
        failure = find_cause(failures) or failures[0]
        self._is_permanent = bool(_PERMANENT.search(failure.output))
        session.log.post(failure)
        if not self._options.attached:
            say(describe_failure(session, failure))
        return FAILED

    def _has_finished(self) -> bool:
        return 2 * len(self._state.done) > self._offer.machines

    def _remind_of_end(self) -> None:
        """Workers that came too late wait for the others, but from here that looks like a long last save."""
        if not self._has_finished():
            self._remind_at = time.monotonic() + _LATE_SECONDS
        elif time.monotonic() > self._remind_at:
            self._remind_at = math.inf
            say("The other machines have finished. If the workers here still wait for them, press Ctrl-C.")

    def _stop(self, workers: Workers, number: int) -> int:
        if self._is_first and self._signals.received:
            self._session.log.post(Stop(self._session.me, number, False))
        workers.signal(number)
        if not self._options.attached:
            say("\nWaiting for this machine's workers to save. A second Ctrl-C kills them.")
        seconds = self._options.save_timeout
        wait_for(self._session, lambda: workers.have_ended() or self._is_impatient(), seconds)
        if not workers.have_ended():
            say("The workers were killed before they had saved; see --save-timeout.")
        return 128 + number

    def _serve_others(self, status: int) -> int:
        """Keep the lighthouse until the other machines have left."""
        session, stopping = self._session, bool(self._signals.received)
        if status and not stopping and len(self._state.present()) > 1:
            say("The lighthouse stays while the other machines train. Ctrl-C stops them.")
        # The slot of the first machine cannot be taken, and one of two machines is no majority.
        hopeless = status != 0 and self._offer.machines == 2
        while len(self._state.present()) > 1 and not self._is_impatient():
            if (self._signals.received or hopeless) and not self._state.stops:
                number = self._signals.received or int(signal.SIGTERM)
                session.log.post(Stop(session.me, number, False))
                wait_for(session, lambda: self._state.stops, 5.0)
            session.poll()
        return status

    def _tell_news(self) -> None:
        state, me = self._state, self._session.me
        for failure in state.failures[self._told_failures :]:
            if failure.sender != me:
                say(describe_failure(self._session, failure))
        self._told_failures = len(state.failures)
        for key in state.machines.keys() - self._told_machines:
            say(f"Machine {state.machines[key]} joins as slot {state.machines[key].rank}.")
        for key in state.gone.keys() & state.machines.keys() - self._told_gone - state.done - {me}:
            say(f"Machine {state.machines[key]} is gone: {state.gone[key]}.")
            if self._join_line and not state.stops:
                say(f"To bring it back, or another in its place, run there:\n\n    {self._join_line}\n")
        self._told_machines, self._told_gone = {*state.machines}, {*state.gone}
