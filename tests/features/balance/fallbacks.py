"""Record the warning with which a run says that it keeps equal shares."""

import logging
from logging.handlers import BufferingHandler

from hf_decentral.utils.log import print_notice_once


def record_fallback_warnings(word="equal shares", with_notices=False):
    """Start recording, and return a function that returns the warnings since its last call."""
    records = BufferingHandler(1000)
    logging.getLogger("hf_decentral").addHandler(records)
    if with_notices:
        print_notice_once.cache_clear()
        logging.getLogger("hf_decentral.utils.log").setLevel(logging.INFO)

    def take_warnings():
        messages = [record.getMessage() for record in records.buffer]
        records.flush()
        return [message for message in messages if word in message]

    return take_warnings
