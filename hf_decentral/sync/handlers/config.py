"""The settings that all handlers have in common."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from hf_decentral.sync.codecs.gradients.formats import resolve_look_ahead_setting
from hf_decentral.topology.base import Hosts
from hf_decentral.utils.network import COMM_TIMEOUT

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh


@dataclass(frozen=True)
class SyncConfig:
    """The settings of a :class:`SyncHandler`: the number of workers, and the communication options that
    gossip and All-Reduce have in common.
    """

    workers: int
    averaging: str = "plain"
    hosts: Hosts = None
    comm_timeout: float = COMM_TIMEOUT
    bucket_mb: float = 4.0
    mesh: DeviceMesh | None = None
    look_ahead: float | None = None

    def list_shared_settings(self, topology: str) -> dict[str, str]:
        """Return what must be equal on all hosts of any run, by its name in error messages."""
        share = str(resolve_look_ahead_setting(self.averaging, self.look_ahead))
        return {"the topology": topology, "the averaging": self.averaging, "look_ahead": share}
