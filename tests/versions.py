"""What the oldest libraries of ``make versions`` lack. No test is skipped with those of constraints.txt."""

import pytest
import transformers
from packaging.version import Version

IS_OLD = Version(transformers.__version__) < Version("5.24")

needs_exact_losses = pytest.mark.skipif(
    IS_OLD,
    reason="the stock Trainer 5.3 divides an accumulated loss twice, and counts labels before their shift",
)
needs_fsdp_on_cpus = pytest.mark.skipif(
    IS_OLD, reason="the oldest libraries set up FSDP only on accelerators"
)
