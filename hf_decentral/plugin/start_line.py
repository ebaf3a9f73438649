"""The sentence with which a run says how its workers synchronize."""

from __future__ import annotations

from hf_decentral.codecs.gradient_only import for_gossip
from hf_decentral.engine.all_reduce import CODES
from hf_decentral.engine.handler import counted
from hf_decentral.plugin.settings import ALLREDUCE, Settings, is_auto, then_allreduce
from hf_decentral.timing.candidates import PLAIN

PREFIX = "hf-decentral:"
_IN_THE_SENTENCE = ("topology", "averaging", "lighthouse", "slot", "slots")


def describe_run(run: Settings, workers: int, processes: int, hosts: int, sharding: str = "") -> str:
    """Return the start line.

    Args:
        workers: with a lighthouse, those of this host.
        sharding: what shards one model over all processes, such as ``FSDP``.
    """
    who = counted(workers, processes)
    if run.lighthouse:
        slots = run.slots or 1
        how = _describe_sync(run, several_hosts=slots > 1)
        sentence = (
            f"up to {slots} host{'s' * (slots != 1)} with {who} each {how}. "
            f"This is slot {run.slot} of the lighthouse at {run.lighthouse}"
        )
    elif workers == 1:
        sentence = f"{who} trains alone"
    else:
        how = _describe_sync(run, hosts > 1)
        if sharding:
            how = f"are synchronized by {sharding} alone, with no quantization or gossip"
        sentence = f"{who} on {hosts} host{'s' * (hosts != 1)} {how}"
    changed = ", ".join(_list_changes(run))
    return f"{PREFIX} {sentence}." + (f" Settings: {changed}." if changed else "")


def _describe_sync(run: Settings, several_hosts: bool) -> str:
    if run.topology == ALLREDUCE:
        return _describe_all_reduce(run.averaging, several_hosts)
    topology, switch = then_allreduce(run.topology)
    averaging = run.averaging if switch is None else for_gossip(run.averaging)
    gossip = f"gossip on {topology}" + (" (yet to be chosen)" if is_auto(topology) else "")
    gossip += "" if averaging == PLAIN else f" with {averaging} averaging"
    if switch is None:
        return gossip
    return f"{gossip} for {switch} steps, then {_describe_all_reduce(run.averaging, several_hosts)}"


def _describe_all_reduce(averaging: str, several_hosts: bool) -> str:
    plain = "average gradients by plain All-Reduce"
    if averaging in CODES and several_hosts:
        return f"average gradients by All-Reduce, in {averaging} between hosts"
    if averaging in CODES:
        return f"{plain}; nothing is quantized, since {averaging} applies between hosts"
    return plain if averaging == PLAIN else f"average gradients by All-Reduce in {averaging}"


def _list_changes(run: Settings) -> list[str]:
    """List what the user set to another value than its default, and the sentence does not show."""
    changes = []
    for name, source in run.sources:
        value = getattr(run, name)
        given = source != "default" and not source.startswith("algorithm ")
        if given and name not in _IN_THE_SENTENCE and value != getattr(Settings, name):
            text = ",".join(map(str, value)) if isinstance(value, tuple) else str(value)
            changes.append(f"{name}={text.removesuffix('.0') if isinstance(value, float) else text}")
    return changes
