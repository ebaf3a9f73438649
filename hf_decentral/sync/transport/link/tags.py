"""The table of message tags. A receive takes the next message of its peer and tag, so kinds of message that
share a process group need separate tags.

A :class:`Channel` adds a message's bytes to its first tag, so a range is as long as its largest message.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count

CHANNEL_TAGS = 1 << 26  # that a channel uses at most; all larger messages share its last one
MODEL_TAGS = 1 << 16  # of each model, in the ranges that models divide
_ALL_TAGS = 1 << 31  # torch's tags are signed 32-bit integers

# Only on groups that this package creates, since a script's own tags are small too.
NUMBERED_CHANNELS = range(16 * CHANNEL_TAGS)
# Also on a script's groups.
LOOKOUT = range(0x5865_0000, 0x5866_0000)  # one for each model that auto watches
USED_PARAMETERS = range(0x5866_0000, 0x6860_0000)  # for 4,090 models
FRAMES = range(0x6860_0000, 0x6866_0000)
DDP_BUFFERS = range(0x6866_0000, 0x7000_0000)  # for 1,946 models
RINGS = range(0x7000_0000, 0x7000_0000 + CHANNEL_TAGS)
UNANSWERED = range(_ALL_TAGS - 1, _ALL_TAGS)  # for receives that must never complete

# These have a group's sends and receives to themselves, and so need no range.
ONLY_TAG = 0  # where the group carries one kind of message
_ROUND_BUCKETS = 256  # gossip's rounds
_ROUND_PHASES = 4  # gossip's rounds


def get_first_channel_tag(number: int) -> int:
    """Return the first tag of one of a group's numbered channels."""
    return NUMBERED_CHANNELS[number * CHANNEL_TAGS]


def iter_first_model_tags(tags: range) -> Iterator[int]:
    """Return the first tag of each model's part of a range, in the order in which models are wrapped.

    It counts past the range's end, since an early receive may still be posted for an earlier tag.
    """
    return count(tags.start, MODEL_TAGS)


def compute_round_tag(step: int, bucket: int, phase: int) -> int:
    """Return the tag of a gossip message, which holds its step, bucket and phase."""
    tags_per_step = _ROUND_BUCKETS * _ROUND_PHASES
    return step % (_ALL_TAGS // tags_per_step) * tags_per_step + bucket * _ROUND_PHASES + phase
