"""Decide whether the times of a comparison support a claim of speed, and say under which conditions."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache

from hf_decentral.job.planner.units import DTYPES, MODELS, parse_bit_rate
from hf_decentral.tools.experiments.results import FinishedRun, MethodRuns

# The share of a run's time for which other processes may hold a worker's core. An idle machine takes about
# 2 %, for the progress bar and the kernel's threads; one busy process takes up to half.
MAX_DISTURBANCE = 0.1
# A step of gossip on the paper's A100s, which is almost all computing.
GPT2_STEP_SECONDS = 0.18
_SAME_WAIT = 0.02  # of the time


def compute_disturbance(run: FinishedRun) -> float:
    """Return the share of a run's time for which other processes held a worker's core; 0 if unknown."""
    return float((run.get("disturbed_seconds") or 0) / (run.get("seconds") or 1))


@dataclass(frozen=True)
class Conditions:
    """What ``experiment.json`` says about all runs of a comparison. Other run folders get the defaults.

    Attributes:
        about: a description of the setup.
        link: the emulated or assumed rate of each worker's link, or the limit of each real host's.
        computed_link: the bandwidth used to estimate times from the bytes sent; None if times were measured.
        diverged: the names of the runs that diverged, and so have no results.
    """

    about: str = ""
    link: str = "none"
    computed_link: str | None = None
    diverged: tuple[str, ...] = ()

    def list_objections(self, methods: Sequence[MethodRuns]) -> list[str]:
        """Return the reasons not to compare the methods' times, each with its remedy."""
        objections = []
        if self._has_link(methods) is False:
            objections.append(
                "No speedup is stated, since the workers shared one machine and no link between them is on "
                "record. `reproduce --link` emulates one"
            )
        share, name = max((compute_disturbance(run), run.name) for method in methods for run in method.runs)
        if share > MAX_DISTURBANCE:
            start = "Besides," if objections else "No speedup is stated, since"
            objections.append(
                f"{start} other processes held a worker's core for {100 * share:.0f} % of the run of {name}. "
                "Train again into a new folder, with an idle core for each worker"
            )
        return objections

    def list_caveats(self, methods: Sequence[MethodRuns]) -> list[str]:
        """Return what a reader of the times must know, including the objections."""
        caveats = self.list_objections(methods)
        if self.computed_link:
            caveats.append(
                "Times are computed, not measured: the time on loopback plus the bytes at "
                f"{self.computed_link}. That leaves out overlap with compute, so it cannot show what plain "
                "gossip gains. To measure them, install iproute2, and run as root or allow user namespaces"
            )
        elif not caveats and self._has_link(methods) is None:
            caveats.append("These runs do not record whether there was a network between their workers")
        return caveats

    @property
    def _has_real_hosts(self) -> bool:
        return self.about.endswith((" hosts", f" hosts at {self.link}"))

    def _has_link(self, methods: Sequence[MethodRuns]) -> bool | None:
        """Return whether a real, emulated or assumed link lay between the workers; None if it is unknown."""
        if self.computed_link or parse_bit_rate(self.link) or "emulated network" in self.about:
            return True
        if self._has_real_hosts:  # they may all have the same name
            return True
        runs = [run for each in methods for run in each.runs if run.was_trained and run.get("workers") != 1]
        if all(run.get("machines") for run in runs):
            return bool(runs) and all(run.get("machines") > 1 for run in runs)
        # Earlier releases did not count the machines.
        if "of one machine" in self.about or any(run.get("network_bytes") == 0 for run in runs):
            return False
        return None

    def describe_wait(self, ddp: MethodRuns) -> str | None:
        """Return the share of its time that plain DDP loses to the network; None if that is unknown."""
        rate = parse_bit_rate(self.link)
        seconds = ddp.mean("seconds")
        sent = ddp.mean("sent_bytes")
        waited = ddp.mean("idle_seconds") or ddp.mean("waited_seconds")
        if seconds and waited:
            share = waited / seconds
            start = f"{ddp.label} waits for the network for"
        elif seconds and sent and rate:  # more than the wait, since DDP sends during its backward pass
            share = 8 * sent / rate / seconds
            start = f"{ddp.label}'s transfers take"
        else:
            return None
        is_emulated = rate and not self._has_real_hosts
        scale = _describe_similar_cluster(share, ddp.runs[0].get("workers")) if is_emulated else ""
        return f"{start} {100 * share:.0f} % of its time{scale}"


@lru_cache
def _describe_similar_cluster(share: float, workers: int | None) -> str:
    """Return a clause that puts a small run's link into scale: the bandwidth at which the planner expects
    DDP to wait as long with GPT-2 124M on A100s. It is empty if there is no such bandwidth.
    """
    if not workers or not 0.05 < share < 0.95:
        return ""
    from hf_decentral.job.planner.ddp_wait import DdpJob  # here, so that --help loads no numpy

    gpt2 = DdpJob(MODELS["gpt2"] * DTYPES["float32"], workers, GPT2_STEP_SECONDS)
    bandwidth = gpt2.find_bandwidth(share)
    predicted = gpt2.predict_wait_share(bandwidth)
    if abs(predicted - share) > _SAME_WAIT:  # many workers wait longer than this for each other alone
        return ""
    return (
        f"; the planner predicts a wait of {100 * predicted:.0f} % for GPT-2 124M on {workers} A100s linked "
        f"at {bandwidth / 1e9:g} Gbit/s ({GPT2_STEP_SECONDS} s of compute a step)"
    )
