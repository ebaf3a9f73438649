"""What ``plan`` answers for a model that is too large for one GPU."""
# ruff: noqa: F811  # the tests take the imported fixture by its name

import pytest

from tests.cli.plan_command import typed  # noqa: F401

SHARDED = "--params 7B --hosts 2 --workers-per-host 4 --link 1gbit --step-seconds 4"


@pytest.mark.ci_cells("3.9B", "4.5B")
@pytest.mark.slow
@pytest.mark.parametrize("size", ["3.9B", "4.5B", "70B"])
def test_the_stream_fits_where_ddp_does_and_a_model_that_may_not_fit_is_named_first(typed, size):
    _, out, _ = typed(*f"--params {size} --hosts 2 --link 100mbit --step-seconds 20".split())
    assert "recommended: streamed gossip" in out
    assert out.startswith("warning: DDP needs") == (size != "3.9B")


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("--averaging stream(8,2)", ["recommended: streamed gossip"]),
        ("--averaging bf16", ["aer+bf16", "left out: allreduce + bf16"]),
        ("--hosts 1 --topology aer", ["left out: aer"]),
        ("--lengths 150,100 --global-batch 64", ["recommended: streamed gossip", "--lengths is not used"]),
        ("--params 1B --workers-per-host 1 --sharded", ["--sharded is not used"]),
    ],
)
def test_sharding_drops_no_flag_silently(typed, flags, expected):
    _, out, _ = typed(*f"{SHARDED} {flags}".split())
    assert all(words in out for words in expected), out
