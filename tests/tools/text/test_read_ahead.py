"""Batches are read while the caller computes, and are the same as without that."""

import copy
import pickle
from itertools import islice
from threading import Event

import numpy as np
import pytest

from hf_decentral.tools.text.batches import DEPTH, PackedSequenceBatches, RandomOffsetBatches, ReadAhead

TOKENS = np.arange(4 * 40, dtype=np.uint16)


def take(batches, count):
    return [batch.tolist() for batch in islice(batches, count)]


def test_a_batch_is_returned_while_the_disk_still_reads_the_next_ones():
    first = np.random.default_rng((0, 0)).permutation(40)[: DEPTH + 1]
    started, disk_answers = {context: Event() for context in first}, Event()

    class SlowBatches(PackedSequenceBatches):
        def _read_contexts(self, starts):
            started.get(starts[0] // 4, Event()).set()
            assert starts[0] == 4 * first[0] or disk_answers.wait(60)
            return super()._read_contexts(starts)

    batches = SlowBatches(TOKENS, 4, 1)
    try:
        assert next(batches)[0, 0] == 4 * first[0]
        assert all(event.wait(60) for event in started.values())
        assert batches.state_dict() == {"epoch": 0, "contexts": 1}  # what was read ahead does not count
    finally:
        disk_answers.set()
    assert [batch[0][0] for batch in take(batches, DEPTH)] == (4 * first[1:]).tolist()


def test_the_order_is_that_of_the_seed_and_the_epoch():
    orders = [np.random.default_rng((7, epoch)).permutation(40) for epoch in range(3)]
    expected = TOKENS.reshape(40, 4)[np.concatenate(orders)].reshape(-1, 2, 2, 4)[:, 1]
    assert take(PackedSequenceBatches(TOKENS, 4, 2, worker=1, workers=2, seed=7), 30) == expected.tolist()


@pytest.mark.parametrize("kind", [PackedSequenceBatches, RandomOffsetBatches])
def test_a_position_is_resumed_whatever_has_been_read_ahead(kind):
    expected = take(kind(TOKENS, 4, 4), 40)
    for epoch, taken in ((0, 1), (0, 3), (0, 10), (1, 3), (2, 4)):
        batches = kind(TOKENS, 4, 4)
        take(batches, 3)
        batches.load_state_dict({"epoch": epoch, "contexts": 4 * taken})
        assert take(batches, 12) == expected[10 * epoch + taken :][:12]


def test_a_copy_continues_at_the_same_batch():
    batches = PackedSequenceBatches(TOKENS, 4, 4)
    take(batches, 2)
    copies = [copy.deepcopy(batches), pickle.loads(pickle.dumps(batches))]
    assert [take(each, 5) for each in copies] == [take(batches, 5)] * 2


def test_a_failed_read_is_raised_at_its_own_batch():
    reader = ReadAhead()
    assert reader.take([1, 0], lambda key: 1 / key) == 1
    with pytest.raises(ZeroDivisionError):
        reader.take([0], lambda key: 1 / key)
