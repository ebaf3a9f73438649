"""Write the folders of finished runs."""

import json
import random

from hf_decentral.tools.text.metrics import bleu

REFERENCES = [f"the file number {k} could not be opened for reading today" for k in range(30)]


def gpt2(folder, losses, **summary):
    """A run that takes 10 seconds and sends 25 MB per step."""
    lines = [
        {"step": k, "tokens": k, "seconds": 10.0 * k, "sent_bytes": 25e6 * k, "val_loss": loss}
        for k, loss in enumerate(losses, 1)
    ]
    folder.mkdir()
    (folder / "metrics.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    summary = {**lines[-1], "steps": len(lines), "step_seconds": 10.0, **summary}
    (folder / "summary.json").write_text(json.dumps(summary))
    return folder


def translation(folder, errors, references=REFERENCES, **summary):
    """A folder as the released script wrote it, without metrics.jsonl; a share of the words is wrong."""
    rng = random.Random(errors)
    lines = [" ".join("x" if rng.random() < errors else word for word in line.split()) for line in references]
    folder.mkdir()
    (folder / "predictions.txt").write_text("\n".join(lines) + "\n")
    (folder / "references.txt").write_text("\n".join(references) + "\n")
    score = bleu(lines, references)
    summary |= {"bleu": score.score, "bleu_signature": score.signature, "val_loss": 1 + errors, "seconds": 5}
    (folder / "summary.json").write_text(json.dumps(summary))
    return folder
