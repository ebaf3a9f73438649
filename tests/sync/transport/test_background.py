"""The side streams of a GPU."""

from itertools import chain, islice

from hf_decentral.sync.allreduce import residuals
from hf_decentral.sync.transport import background


def test_each_job_has_side_streams_of_its_own():
    """Work on the idle stream would otherwise queue behind another job's wait for a lost worker."""
    lanes = [
        background._IDLE_LANE,
        background._COPY_LANE,
        *islice(background._future_lanes, 2),
        *chain(*residuals._COPY_LANES),
    ]
    assert len(set(lanes)) == len(lanes)
    assert max(lanes) < 0  # the pipeline counts its lanes from 0
