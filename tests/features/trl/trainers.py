"""Build TRL's trainers, stock or decentralized, with tiny models and data."""

from unittest.mock import patch

import torch
from datasets import Dataset
from tokenizers import pre_tokenizers

from hf_decentral.trainer.trainers import DecentralizedTrainerMixin
from tests.features.balance.tiny_models import build, make_tokenizer, trl
from tests.trainer import runs

SHORT = {
    "max_steps": 3, "logging_steps": 1, "gradient_accumulation_steps": 2, "per_device_eval_batch_size": 2,
    "optim": "sgd", "learning_rate": 0.05, "bf16": False, "gradient_checkpointing": False,
    "ddp_find_unused_parameters": False,
}  # fmt: skip
COLUMNS = {
    "SFT": ("prompt", "completion"),
    "DPO": ("prompt", "chosen", "rejected"),
    "Reward": ("chosen", "rejected"),
    "KTO": ("prompt", "completion"),
    "GRPO": ("prompt",),
}


def make_data(name, rows):
    def make_text(seed):
        return "".join(f" w{1 + seed * (k + 3) % 31}" for k in range(1 + seed % 5))

    columns = {c: [make_text(k * (j + 1) + j) for k in range(rows)] for j, c in enumerate(COLUMNS[name])}
    labels = {"label": [k % 7 in (0, 1, 4) for k in range(rows)]} if name == "KTO" else {}
    return Dataset.from_dict(columns | labels)


def reward(completion_ids, trainer_state, log_extra, log_metric, **_):
    if trainer_state.global_step == 2 and torch.distributed.get_rank():
        log_extra("first", [ids[0] for ids in completion_ids])
        log_metric("seen", trainer_state.num_input_tokens_seen)
    return [float(sum(ids) % 7) for ids in completion_ids]


def make_trainer(folder, name, balance=None, mixin=None, data=None, family="Llama", averaging="int8", **more):
    """Return the stock trainer, or with ``balance`` ours. No tensor is large enough to be quantized."""
    tokenizer, extra, hosts = make_tokenizer(), {}, more.pop("hosts", "1,1")
    tokenizer.backend_tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    model = build(f"{family}For{'SequenceClassification' if name == 'Reward' else 'CausalLM'}", num_labels=1)
    if name in ("DPO", "KTO"):
        extra["ref_model"] = build(f"{family}ForCausalLM", initializer_range=0.1)
    if name == "GRPO":
        extra["reward_funcs"] = reward
        more |= {"num_generations": 2, "max_completion_length": 6}
        model = build("LlamaForCausalLM", lora=True)
        # Favour token 0, so that some completions end. Transformers 5.3 refuses a bias on that token itself.
        bias = [[[token], -1.5] for token in range(1, model.config.vocab_size)]
        more |= {"generation_kwargs": {"sequence_bias": bias}}
    bases = (mixin, balance and DecentralizedTrainerMixin, getattr(trl, f"{name}Trainer"))
    with patch.dict(
        "os.environ",
        DECENTRAL_BALANCE=balance or "equal",
        DECENTRAL_AVERAGING=averaging,
        DECENTRAL_HOSTS=hosts,
        **({"DECENTRAL_BALANCE_LOSS": more.pop("declared")} if "declared" in more else {}),
    ):
        return type("Own", tuple(filter(None, bases)), {})(
            model,
            args=getattr(trl, f"{name}Config")(**runs.settings(folder, **SHORT | more)),
            # In a last round with one real row, stock DDP drops some of rank 1's metrics.
            train_dataset=data or make_data(name, 24),
            eval_dataset=make_data(name, 5 if name == "GRPO" else 13),
            processing_class=tokenizer,
            **extra,
        )


UNTESTED = {"versions": [trl.__version__, "9.0.0"]}


def call(rank, function, *args):
    return function(rank, *args)
