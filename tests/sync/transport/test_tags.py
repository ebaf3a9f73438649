"""Kinds of message that can share a process group have separate tags."""

from itertools import combinations, islice

from hf_decentral.features.elastic.group import MessageTag
from hf_decentral.sync.allreduce import ddp_messages
from hf_decentral.sync.transport import frames
from hf_decentral.sync.transport.collectives import CollectiveKind
from hf_decentral.sync.transport.link import tags

RANGES = {name: value for name, value in vars(tags).items() if isinstance(value, range)}


def test_the_ranges_do_not_overlap():
    assert len(RANGES) > 1
    for (name, one), (other_name, other) in combinations(RANGES.items(), 2):
        assert one.stop <= other.start or other.stop <= one.start, (name, other_name)


def test_all_tags_fit_in_31_bits():
    assert all(0 <= own.start < own.stop <= 2**31 for own in RANGES.values())
    assert tags.compute_round_tag(2**21 - 1, 255, 3) == 2**31 - 1
    assert tags.compute_round_tag(2**21, 0, 0) == 0


def test_the_largest_message_of_each_kind_stays_in_its_range():
    assert frames._HEADER.size + frames.MAX_BYTES < len(tags.FRAMES)
    assert ddp_messages._SMALL_BYTES <= tags.MODEL_TAGS
    assert len(tags.RINGS) >= tags.CHANNEL_TAGS
    for number in (max(MessageTag) + 1, CollectiveKind.GATHER.value):
        assert tags.get_first_channel_tag(number) + tags.CHANNEL_TAGS - 1 in tags.NUMBERED_CHANNELS


def test_each_of_a_thousand_models_has_its_own_part_of_a_range():
    for own in (tags.USED_PARAMETERS, tags.DDP_BUFFERS):
        assert list(islice(tags.iter_first_model_tags(own), 1000)) == list(own[:: tags.MODEL_TAGS][:1000])
