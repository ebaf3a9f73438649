"""Time a Trainer's evaluation on two emulated hosts, beside the stock Trainer on one machine.

    sudo python benchmarks/evaluation_time.py

compute_metrics gets the logits or their argmax, or there is only the loss. Each host computes on one core.
The model has one narrow layer, and sleeps for most of a batch, as a processor does while its GPU computes.
With --sleep 0 it has twelve wide ones. The hosts then compete for one processor, and the slower of two
unconnected evaluations side by side shows what that alone costs.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Any

import torch
from transformers import (
    EvalPrediction,
    GPT2Config,
    GPT2LMHeadModel,
    PrinterCallback,
    Trainer,
    TrainingArguments,
)

from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments
from hf_decentral.tools.bench.launch import run_workers
from hf_decentral.tools.bench.namespaces import NamespaceHosts

VOCABULARY, LENGTH = 16384, 64


def compute_metrics(prediction: EvalPrediction) -> dict[str, float]:
    """Return the mean of the predicted tokens, which shows whether two runs agree."""
    predicted = torch.cat([torch.as_tensor(batch) for batch in prediction.predictions])
    return {"token": (predicted.argmax(-1) if predicted.ndim == 3 else predicted).double().mean().item()}


KINDS: dict[str, tuple[Any, Any]] = {
    "logits": (compute_metrics, None),
    "argmax": (compute_metrics, lambda logits, _: logits.argmax(-1)),
    "loss": (None, None),
}


def build_model(sleep: float) -> GPT2LMHeadModel:
    """Return a GPT-2, and make torch's linear function, which only its output layer calls, sleep."""
    linear = torch.nn.functional.linear

    def sleep_and_multiply(*args: Any) -> torch.Tensor:
        time.sleep(sleep)
        return linear(*args)

    # Not a hook of the model: only the batches of layers that the libraries define move to another host.
    vars(torch.nn.functional)["linear"] = sleep_and_multiply
    torch.manual_seed(0)
    sizes = {"n_layer": 1, "n_embd": 48} if sleep else {}
    model = GPT2LMHeadModel(GPT2Config(vocab_size=VOCABULARY, bos_token_id=0, eos_token_id=0, **sizes))
    model.loss_type = "ForCausalLM"
    return model


def time_evaluations(options: argparse.Namespace) -> None:
    """Write the metrics and the median seconds of each kind of evaluation."""
    rows, result, model = options.rows, options.result, build_model(options.sleep)
    data: Any = [{"input_ids": ids, "labels": ids} for ids in torch.randint(VOCABULARY, (rows, LENGTH))]
    args: dict[str, Any] = {"per_device_eval_batch_size": 2, "use_cpu": True, "disable_tqdm": True}
    args["eval_do_concat_batches"] = not options.no_concat
    if "RANK" in os.environ:
        trainer: Trainer = DecentralizedTrainer(
            model, DecentralizedTrainingArguments(str(result.parent), **args)
        )
    else:
        trainer = Trainer(model, TrainingArguments(str(result.parent), **args))
    trainer.remove_callback(PrinterCallback)
    trainer.predict(data[:4])  # warms up and tests the link, as training would have
    found = {}
    for kind in options.kinds:
        trainer.compute_metrics, trainer.preprocess_logits_for_metrics = KINDS[kind]
        seconds = []
        for _ in range(options.repeats):
            began = time.perf_counter()
            found[kind] = trainer.evaluate(data)
            seconds.append(time.perf_counter() - began)
        found[kind]["seconds"] = median(seconds)
    if trainer.is_world_process_zero():
        result.write_text(json.dumps(found))


def main() -> None:
    """Evaluate alone and then on two hosts, and print both."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--link", default="100mbit", help="rate of each host's link")
    parser.add_argument("--round-trip", type=float, default=0.05, help="in seconds")
    parser.add_argument("--rows", type=int, default=64, help=f"of {LENGTH} tokens")
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=list(KINDS))
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--sleep", type=float, default=0.45, help="seconds a batch")
    parser.add_argument(
        "--no-concat",
        action="store_true",
        help="eval_do_concat_batches=False; by default one machine copies its growing logits twice as often",
    )
    parser.add_argument("--result", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.repeats < 1:
        parser.error(f"--repeats is {options.repeats}, and must be at least 1")
    if not options.sleep >= 0:
        parser.error(f"--sleep is {options.sleep}, and must be at least 0")
    if options.result:
        time_evaluations(options)
        return
    os.environ["OMP_NUM_THREADS"] = "1"
    with tempfile.TemporaryDirectory() as folder:
        result = Path(folder, "result.json")
        command = [sys.executable, __file__, *sys.argv[1:], f"--result={result}"]
        subprocess.run(command, check=True)
        alone = json.loads(result.read_text())
        with subprocess.Popen([*command, f"--result={result}.neighbour"]):
            subprocess.run(command, check=True)
        beside = [json.loads(Path(path).read_text()) for path in (result, f"{result}.neighbour")]
        with NamespaceHosts([options.link] * 2, options.round_trip / 2) as hosts:
            run_workers(hosts, 1, command, {"OMP_NUM_THREADS": "1"})
            sent = hosts.read_sent_bytes(0)
        shared = json.loads(result.read_text())
    print("        one machine  beside another  two hosts  ratio  metrics differ by")
    for kind in options.kinds:
        one, two = alone[kind]["seconds"], shared[kind]["seconds"]
        crowded = max(run[kind]["seconds"] for run in beside)
        gap = max(abs(alone[kind].get(k, 0) - shared[kind].get(k, 0)) for k in ("eval_loss", "eval_token"))
        print(f"{kind:8}{one:9.2f} s{crowded:14.2f} s{two:9.2f} s{two / one:7.2f}  {gap:.1e}")
    print(f"A host sent {sent / 1e6:.1f} MB in all, with the link test.")


if __name__ == "__main__":
    main()
