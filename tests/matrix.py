"""Derive the manual's tables from utils/combinations.py. ``python -m tests.matrix`` rewrites them."""

import re

from hf_decentral.utils.combinations import (
    BALANCE,
    ELASTIC,
    FALLS_BACK,
    FSDP2,
    GOSSIP,
    REFUSED,
    SAME_BATCH,
    SAVE_ON_LOSS,
)
from tests.manual import DOCS

PAGE = DOCS / "reference/combinations.md"
TRAINER, LOOP, UNMODIFIED, DDP = "Trainer", "loop with the plugin", "unmodified loop", "DDP script"
ROWS = [
    (TRAINER,),
    (TRAINER, GOSSIP),
    (TRAINER, FSDP2),
    (TRAINER, ELASTIC),
    (TRAINER, GOSSIP, ELASTIC),
    (LOOP,),
    (LOOP, GOSSIP),
    (UNMODIFIED,),
    (DDP,),
]
COLUMNS = GOSSIP, FSDP2, ELASTIC, BALANCE, SAME_BATCH, SAVE_ON_LOSS
INSTEAD = {BALANCE: "equal shares", SAVE_ON_LOSS: "last checkpoint"}
CELLS = [(*row, column) for row in ROWS for column in COLUMNS if column not in row]
CELLS.remove((DDP, FSDP2))  # such a script wraps its model itself


def find_conflict(cell):
    """Return the keys of the table's row that applies to a front end with these features, or None."""
    is_unmodified = cell[0] in (UNMODIFIED, DDP)
    holds = {
        "sharding": FSDP2 in cell,
        "gossip that is neither streamed nor --elastic": GOSSIP in cell and ELASTIC not in cell,
        "elastic gossip": GOSSIP in cell and ELASTIC in cell,
        "what keeps equal shares, except FSDP2": GOSSIP in cell and ELASTIC in cell,
        "a loop": TRAINER not in cell,
        "an unmodified loop": is_unmodified,
        "a loop that counts its own steps": is_unmodified,
        "a DDP script": DDP in cell,
    }
    rows = ((feature, other) for feature, others in (REFUSED | FALLS_BACK).items() for other in others)
    return next(((feature, other) for feature, other in rows if feature in cell and holds.get(other)), None)


def describe_cell(*cell):
    if cell not in CELLS:
        return ""
    conflict = find_conflict(cell)
    return INSTEAD.get(conflict[0], "refused") if conflict else "yes"


def format_table(head, rows):
    lines = (f"| {' | '.join(row)} |\n" for row in (head, ["---"] * len(head), *rows))
    return re.sub(r"(--\w[\w-]*|[\w.-]+\([\w.]*\)|\w+=[\w']+|\w+_\w+)", r"`\1`", "".join(lines))


def update_tables(page):
    """Return the page with its two generated tables as the code has them."""
    tables = {
        ("Run", *COLUMNS): [(", ".join(row), *(describe_cell(*row, c) for c in COLUMNS)) for row in ROWS],
        ("Feature", "Refuses", "Because"): [
            (feature, other, row.reason) for feature, rows in REFUSED.items() for other, row in rows.items()
        ],
    }
    for head, rows in tables.items():
        page, found = re.subn(rf"\| {head[0]} \| {head[1]} .*\n(\|.*\n)*", format_table(head, rows), page)
        assert found == 1, head
    return page


if __name__ == "__main__":
    PAGE.write_text(update_tables(PAGE.read_text("utf-8")), "utf-8")
