"""Data, models and Trainers for an evaluation that the workers share."""

from dataclasses import replace
from functools import partial

import torch
import transformers
from torch.distributed import _functional_collectives as functional_collectives
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import IterableDataset

from hf_decentral.features.evaluation.plan import Costs
from tests.trainer.runs import VOCABULARY, Rows, model, settings

WORKERS, ROWS, ROUNDS = 3, 27, 5  # the last round has a full, a half and a repeated batch
SMALL, LARGE = Costs(1, 1.0, 100, 100), Costs(1, 1.0, 100, 10**8)
# What the planner is told in place of measurements: costs, the link's rate, and seconds between exchanges.
CONDITIONS = {
    "long": ([SMALL] * 3, 1e8, 1),
    "slow host": ([SMALL, replace(SMALL, seconds=20.0), SMALL], 1e8, 999),
    "slow link": ([LARGE] * 3, 1e8, 99),
    "fast link": ([LARGE] * 3, 1e11, 99),
}


def list_rows(count=ROWS):
    return [{"input_ids": labels[labels >= 0]} for labels in Rows(count).labels]


class Stream(IterableDataset):
    def __iter__(self):
        return ({"input_ids": ids} for ids in Rows(ROWS).ids)


def collate(rows):
    labels = pad_sequence([row["input_ids"] for row in rows], batch_first=True, padding_value=-100)
    return transformers.BatchEncoding({"input_ids": labels.clamp(min=0), "labels": labels})


def collate_at_random(rows):
    batch = collate(rows)
    return {**batch, "input_ids": torch.randint_like(batch["input_ids"], VOCABULARY)}


class GathersInLoss:
    def compute_loss(self, *args, **kwargs):
        loss, outputs = super().compute_loss(*args, **kwargs)
        return self.accelerator.gather_for_metrics(loss.repeat(2)).mean(), outputs


class ReturnsItsOwnLoss:
    def prediction_step(self, *args, **kwargs):
        loss, *others = super().prediction_step(*args, **kwargs)
        return 2 * loss, *others


def add_collective(net, rounds, all_reduce=torch.distributed.all_reduce):
    """Divide the loss by all workers' labels in these rounds, as the loss of an object detector does."""
    function = net.loss_function

    def compute_loss(logits, labels, **kwargs):
        loss, count = function(logits, labels, **kwargs), labels.ne(-100).sum()
        if labels[0, 0] // 5 in rounds:
            all_reduce(count)
        return loss / count

    net.loss_function = compute_loss  # no layer, so it is as invisible as a library's loss


def list_rows_by_round():
    """Return rows whose first token, divided by 5, is their round."""
    rows = list_rows(2 * WORKERS * ROUNDS)
    for index, row in enumerate(rows):
        row["input_ids"][0] = 5 * (index // (2 * WORKERS))
    return rows


def all_reduce_in_cpp(count):
    count.copy_(functional_collectives.all_reduce(count, "sum", torch.distributed.group.WORLD))


def use_a_hub_kernel(net):
    """Replace a layer's forward as the package kernels does."""
    layer = net.transformer.ln_f
    vars(layer).update(forward=lambda x: torch.nn.LayerNorm.forward(layer, x), _kernel_repo=object())


def add_batch_norm(net, drift):
    """Add running statistics that differ between workers by less than weights may, as after training."""
    norm = torch.nn.BatchNorm2d(1)
    norm.running_mean += drift * torch.distributed.get_rank()
    layers = torch.nn.Unflatten(0, (-1, 1)), norm, torch.nn.Flatten(0, 1)
    net.transformer.ln_f = torch.nn.Sequential(net.transformer.ln_f, *layers)


MOVABLE = {
    "equal statistics": {"change": partial(add_batch_norm, drift=0.0)},
    "kernel": {"change": use_a_hub_kernel},
    "logits": {"args": {"include_for_metrics": ["inputs", "loss"]}},
    "loss": {"args": {"prediction_loss_only": True}},
    "by batch": {"args": {"batch_eval_metrics": True, "include_for_metrics": ["loss"]}},
    "offloaded": {"args": {"eval_accumulation_steps": 2, "eval_do_concat_batches": False}},
    "random collator": {"collate": collate_at_random},
    "generation": {"generate": {"max_length": 4}},
}
PINNED = {
    "argmax": {"preprocess": lambda logits, _: (logits.argmax(-1), {"mean": logits.mean(1)})},
    "sampling": {"generate": {"max_length": 4, "do_sample": True}},
    "collective": {"bases": (GathersInLoss,)},
    "other weights": {"noise": 0.1},
    "other statistics": {"change": partial(add_batch_norm, drift=1e-4)},
    "own hook": {"change": lambda net: net.lm_head.register_forward_hook(lambda *_: None)},
    "communicating loss": {"change": partial(add_collective, rounds=range(VOCABULARY))},
    "compiled collective": {
        "change": partial(add_collective, rounds=range(VOCABULARY), all_reduce=all_reduce_in_cpp)
    },
}
CASES = MOVABLE | PINNED | {
    "rare collective": {"change": partial(add_collective, rounds=(2, 4)), "data": list_rows_by_round},
    "own step": {"bases": (ReturnsItsOwnLoss,)},
    "stream": {"data": Stream},
    "one row": {"data": lambda: list_rows(1)},
    "drop last": {"args": {"dataloader_drop_last": True}},
    "plain DDP": {"averaging": "plain"},
}  # fmt: skip


def _make_trainer(rank, folder, case, package, prefix="", **more):
    net, args = model(), settings(folder, per_device_eval_batch_size=2, **case.get("args", {}), **more)
    if "generate" in case:
        sizes = {"d_model": 8, "d_kv": 4, "d_ff": 8, "num_layers": 1, "num_heads": 1}
        config = transformers.T5Config(vocab_size=VOCABULARY, decoder_start_token_id=0, **sizes)
        net, prefix = transformers.T5ForConditionalGeneration(config), f"{prefix}Seq2Seq"
        args["predict_with_generate"] = True
    net.lm_head.weight.data[0] += rank * case.get("noise", 0)
    case.get("change", id)(net)
    kind = type("Trainer", (*case.get("bases", ()), getattr(package, f"{prefix}Trainer")), {})
    args = getattr(package, f"{prefix}TrainingArguments")(**args)
    return kind(net, args, case.get("collate", collate), preprocess_logits_for_metrics=case.get("preprocess"))


def _predict(rank, trainer, case):
    seen = []

    def compute_metrics(prediction, compute_result=True):
        seen.append((tuple(prediction), compute_result))
        return {"calls": len(seen)}

    trainer.compute_metrics = compute_metrics
    torch.manual_seed(rank)
    output = trainer.predict(case.get("data", list_rows)(), **case.get("generate", {}))
    assert not trainer.accelerator.gradient_state.in_dataloader
    return [*output[:2], output.metrics["test_loss"], output.metrics.get("test_calls"), seen, torch.rand(1)]
