"""The keys of a benchmark's result."""

from __future__ import annotations

KEYS = {
    "variant", "step_seconds", "low", "high", "ratio_to_ddp", "ratio_to_limit", "ratio_to_compute",
    "sent_bytes", "waited_seconds", "hidden_share", "extra_memory_bytes",
}  # fmt: skip
