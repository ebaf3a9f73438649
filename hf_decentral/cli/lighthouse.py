"""``hf-decentral lighthouse``: the coordinator of fault-tolerant training."""

from __future__ import annotations

import threading
from dataclasses import dataclass
from pathlib import Path

from hf_decentral.cli.app import console, errors
from hf_decentral.errors import out_of_range_error
from hf_decentral.features.elastic.lighthouse import serve_lighthouse
from hf_decentral.job.config.options import option
from hf_decentral.utils.files import write_json
from hf_decentral.utils.network import LIGHTHOUSE_PORT


@dataclass(frozen=True)
class LighthouseCommand:
    """Run the coordinator that lets training survive machine failures.

    It serves one run, keeps nothing on disk, and can be restarted at any time. It has no authentication or
    encryption: use a private network or a VPN tunnel.
    """

    bind: str = option(
        "Address to listen on; port 0 picks a free one.", f"127.0.0.1:{LIGHTHOUSE_PORT}", metavar="HOST:PORT"
    )
    heartbeat_timeout: float = option(
        "Seconds of silence after which a new group forms without the silent machine.", 1.0
    )
    json: Path | None = option("Write the address to this JSON file.")

    def run(self) -> None:
        """Run the coordinator server until it is interrupted."""
        if not 0.5 <= self.heartbeat_timeout <= 3600:
            raise out_of_range_error(
                "--heartbeat-timeout", self.heartbeat_timeout, "0.5 to 3600 seconds", "leave it out"
            )
        with serve_lighthouse(self.bind, self.heartbeat_timeout) as address:
            if not address.startswith(("127.", "[::1]", "localhost:")):
                errors.out(
                    "Anyone who reaches this address can join the run, and read and replace its weights."
                )
            reachable = address.replace("[::]", "0.0.0.0")
            if reachable.startswith("0.0.0.0:"):
                reachable = reachable.replace("0.0.0.0", "THIS_HOST")
            console.out(
                f"Listening. Start each host with --lighthouse {reachable} --slot K --slots N",
                highlight=False,
            )
            write_json(self.json, {"address": address})
            threading.Event().wait()
