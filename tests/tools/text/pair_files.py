"""Write sentence pairs as a saved data set."""

import datasets


def save_pairs(folder, word="Taste", splits=("train",)):
    rows = [{"translation": {"en": f"Key {k}.", "de": f"{word} {k}." * (k != 7)}} for k in range(300)]
    datasets.DatasetDict(dict.fromkeys(splits, datasets.Dataset.from_list(rows))).save_to_disk(folder)
    return str(folder)
