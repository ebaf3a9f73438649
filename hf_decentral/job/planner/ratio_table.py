"""List every step ratio: the steps that a method needs for All-Reduce's loss, over All-Reduce's steps.

After a change, ``python -m tests.docs.test_step_ratio_table`` writes it to benchmarks/RESULTS.md.
"""

from __future__ import annotations

from typing import NamedTuple

# Each method's name ends in the unit of its rows' `setting`.
GRADIENTS = "All-Reduce, by bits per parameter"
SPLIT = "All-Reduce in split"
SUBBIT = "All-Reduce in subbit in fine-tuning, by machines"
ADAPTER_GRADIENTS = "All-Reduce of an adapter, by bits per column"
PRETRAINING = "gossip in pre-training, by tokens per parameter"
FINE_TUNING = "gossip in fine-tuning"
ADAPTER_GOSSIP = "gossip of an adapter, by rank"
OTHER_GOSSIP = "other gossip, at least"
STREAM = "streamed gossip, by period"


class StepRatio(NamedTuple):
    """A method's step ratio for a number of optimizers and a ``setting``, such as a period.

    Its ``source`` is a command in ``benchmarks/``, or begins with "assumed" or "published".
    """

    method: str
    optimizers: int
    setting: float
    ratio: float
    source: str


ASSUMED = "assumed"
_AUTHORS = "published in WangZesen/tiny-llm"
_PLAN = "compare_quality.py --dataset TEXT --output_dir found --plan benchmarks/plans/"
_TUNE = "step_ratios.py tune TEXT --conditions best --batch 16 --rates 3e-4 --seeds 0"
_GOSSIP = "--methods gossip --machines"
_TWO_NODES = "--methods gossip --machines 16 --machine_size 8"
# A run of many steps but few tokens for each parameter has the paper's window of 4.
_LIKE_FINE_TUNING = "assumed from fine-tuning with a window of 4"
_PRETRAIN = "step_ratios.py pretrain TEXT --conditions best --batch 32 --rates 5.6e-3 --seeds 0"
_LORA = "step_ratios.py tune TEXT --conditions best --lora 16 --steps 100 --batch 16 --rates 2e-3"
_WIDE = (
    "step_ratios.py tune TEXT --model distilbert/distilgpt2 --layers 2 --steps 100 --conditions best "
    "--rates 1.2e-3 --seeds 0 --methods subbit --machines"
)
_ADAPTER = "adapter_loss.py TEXT --model MODEL --task TASK --rates RATES"

STEP_RATIOS = (
    StepRatio(GRADIENTS, 1, 0, 1.5, ASSUMED),
    StepRatio(GRADIENTS, 1, 1, 1.0, f"{_PLAN}look_ahead.yaml"),
    StepRatio(SPLIT, 1, 0, 1.03, f"{ASSUMED} from the highest ratios of step_ratios.py"),
    StepRatio(SUBBIT, 1, 2, 1.16, f"{_WIDE} 2"),
    StepRatio(SUBBIT, 1, 4, 1.31, f"{_WIDE} 4"),
    StepRatio(SUBBIT, 1, 8, 1.37, f"{_WIDE} 8"),
    StepRatio(ADAPTER_GRADIENTS, 1, 0, 1.3, ASSUMED),
    StepRatio(ADAPTER_GRADIENTS, 1, 10, 1.15, _ADAPTER),
    StepRatio(ADAPTER_GRADIENTS, 1, 20, 1.04, _ADAPTER),
    StepRatio(PRETRAINING, 4, 1, 1.3, f"{_PLAN}short_runs.yaml"),
    StepRatio(PRETRAINING, 8, 1, 1.44, _LIKE_FINE_TUNING),
    StepRatio(PRETRAINING, 16, 1, 1.67, _LIKE_FINE_TUNING),
    StepRatio(PRETRAINING, 4, 20, 1.12, _AUTHORS),
    StepRatio(PRETRAINING, 8, 20, 1.24, f"{_PRETRAIN} {_GOSSIP} 8"),
    StepRatio(PRETRAINING, 16, 20, 1.40, f"{_PRETRAIN} {_TWO_NODES}"),
    StepRatio(PRETRAINING, 4, 80, 1.03, _AUTHORS),
    StepRatio(PRETRAINING, 16, 2400, 1.0, "published in arXiv 2410.11998"),
    StepRatio(FINE_TUNING, 2, 0, 1.03, f"{_TUNE} {_GOSSIP} 2"),
    StepRatio(FINE_TUNING, 4, 0, 1.16, f"{_TUNE} {_GOSSIP} 4"),
    StepRatio(FINE_TUNING, 8, 0, 1.45, f"{_TUNE} {_GOSSIP} 8"),
    StepRatio(FINE_TUNING, 16, 0, 1.49, f"{_TUNE} {_TWO_NODES}"),
    StepRatio(ADAPTER_GOSSIP, 4, 16, 1.02, "gossip_loss.py TEXT --lora 16 --rates 2e-3"),
    StepRatio(ADAPTER_GOSSIP, 8, 16, 1.15, f"{_LORA} {_GOSSIP} 8"),
    StepRatio(OTHER_GOSSIP, 2, 0, 1.3, ASSUMED),
    StepRatio(STREAM, 2, 5, 1.10, f"{_TUNE} --bits 0.25"),
    StepRatio(STREAM, 2, 25, 1.27, _TUNE),
    StepRatio(STREAM, 4, 8, 1.28, f"{_TUNE} --machines 4 --bits 0.25"),
    StepRatio(STREAM, 4, 38, 1.84, f"{_TUNE} --machines 4"),
    StepRatio(STREAM, 8, 9, 1.80, f"{_TUNE} --machines 8 --bits 0.25"),
    StepRatio(STREAM, 8, 44, 3.41, f"{_TUNE} --machines 8"),
)

# These assumptions extend the rows to other runs.
OTHER_OPTIMIZER_FACTOR = 1.25  # on gossip's further steps, without AccumAdam
SKIPPED_ROUNDS_COST = 0.1  # added for a schedule `every(...)`
LEAST_STREAM_COST = 0.05  # by which streamed gossip's ratio exceeds plain gossip's
FURTHER_PERIODS = 0.7  # the fewest extra periods that streamed gossip needs, times log2(machines) squared
UNKNOWN_ADAPTER_FACTOR = 1.5  # on LoRA's ratio
ADAPTER_RUN_STEPS = 60  # the length of the runs behind ADAPTER_GRADIENTS
ADAPTER_DELAY_STEPS = 0.5  # which a shorter run loses to its last residual
