"""Name a machine as soon as it falls silent, long before it counts as lost."""

from __future__ import annotations

from hf_decentral.launch.cluster.session import LauncherSession
from hf_decentral.launch.messages import RunAnnouncement
from hf_decentral.launch.output import print_message

_NOTICE_SECONDS = 5.0  # a full link may delay heartbeats by a few seconds


class SilenceReporter:
    """A session's callback that prints when a machine stops answering, and when it answers again."""

    def __init__(self, session: LauncherSession, offer: RunAnnouncement) -> None:
        self._session = session
        self._offer = offer
        self._silent: set[str] = set()

    def __call__(self) -> None:
        """Print the changes since the last call."""
        session = self._session
        offer = self._offer
        for machine in session.state.list_present_machines():
            if machine.id == session.me or session.log.broken:
                continue
            is_first = machine.id == offer.sender
            log = session.log
            seconds = log.seconds_since_response() if is_first else log.seconds_since_heartbeat(machine.id)
            is_silent = seconds > min(_NOTICE_SECONDS, offer.silence_seconds * 2 / 3)
            if is_silent and machine.id not in self._silent:
                self._silent.add(machine.id)
                print_message(
                    f"Machine {machine} does not answer. Waiting for up to {offer.silence_seconds:g} s "
                    "(--set comm_timeout=SECONDS)."
                )
            elif not is_silent and machine.id in self._silent:
                self._silent.remove(machine.id)
                print_message(f"Machine {machine} answers again.")
