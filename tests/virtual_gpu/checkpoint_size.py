"""Print the size of a stream's checkpoint on DDP nodes of virtual GPUs, and check that it resumes exactly.

The arguments are the output folder and the nodes' sizes, such as ``2,2``.
"""

import sys
from pathlib import Path

import torch
from transformers import LlamaConfig, LlamaForCausalLM, set_seed

from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments
from tests.features.sharded.deepspeed.runs import SIZES, make_samples, read_weights

FOLDER, HOSTS = sys.argv[1:]


def train(checkpoint=None):
    args = DecentralizedTrainingArguments(
        FOLDER,
        topology="complete",
        averaging="stream(4, 2)",
        optim="accumadam",
        hosts=HOSTS,
        max_steps=4,
        save_steps=3,
        per_device_train_batch_size=1,
        disable_tqdm=True,
    )
    set_seed(0)
    model = LlamaForCausalLM(LlamaConfig(**SIZES | {"hidden_size": 384, "intermediate_size": 384}))
    DecentralizedTrainer(model, args, train_dataset=make_samples()).train(checkpoint)
    return read_weights(model)


if __name__ == "__main__":
    saved = Path(FOLDER, "checkpoint-3")
    weights = train()
    size = sum(path.stat().st_size for path in saved.iterdir())
    parameters = sum(weight.numel() for weight in weights.values())
    print(f"The checkpoint takes {size / parameters:.1f} bytes a parameter.")
    torch.testing.assert_close(train(str(saved)), weights, atol=0, rtol=0)
