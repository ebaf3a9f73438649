"""The loop that the jobs run, and what it prints when it saves."""

from pathlib import Path

LOOP = Path(__file__).with_name("loop.py")
SAVING = "SIGTERM: saving after this step"
