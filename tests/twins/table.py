"""The jobs of the twin runs. They cover all pairs of a library, a model and a habit, not the product."""

from tests.twins.runs import Job

# "checkpointing" and "reentrant" are the Trainer's two ways; "fsdp-checkpointing" is the launch file's.
HABITS = ("dropout", "checkpointing", "reentrant", "fsdp-checkpointing", "accumulation", "unused", "lora")

# The first column marks the jobs that CI runs. FSDP1 has the most, since each of those has failed before.
_TABLE = """
ci  ddp    decoder          adamw_torch  dropout checkpointing accumulation unused
-   ddp    encoder-decoder  sgd          lora unused
-   ddp    tied-encoder     adamw_torch  reentrant dropout
-   ddp    experts          adafactor    accumulation
-   ddp    frozen-tower     adamw_torch  lora dropout
ci  fsdp1  decoder          adamw_torch  fsdp-checkpointing lora dropout unused
ci  fsdp1  encoder-decoder  adamw_torch  fsdp-checkpointing dropout
ci  fsdp1  tied-encoder     sgd          checkpointing accumulation
ci  fsdp1  experts          adagrad      reentrant unused
-   fsdp1  frozen-tower     adamw_torch  fsdp-checkpointing accumulation unused
ci  fsdp2  decoder          adamw_torch  reentrant accumulation unused
-   fsdp2  encoder-decoder  adamw_torch  lora
ci  fsdp2  tied-encoder     adamw_torch  fsdp-checkpointing unused
-   fsdp2  experts          sgd          fsdp-checkpointing lora
ci  fsdp2  frozen-tower     adamw_torch  checkpointing dropout
-   zero2  decoder          sgd          dropout
-   zero2  encoder-decoder  adamw_torch  checkpointing accumulation
ci  zero2  tied-encoder     adamw_torch  lora accumulation
-   zero2  experts          adamw_torch  dropout unused
-   zero2  frozen-tower     adamw_torch  reentrant
-   zero3  decoder          adamw_torch  accumulation unused
-   zero3  encoder-decoder  adamw_torch  reentrant lora
-   zero3  tied-encoder     adamw_torch  dropout
ci  zero3  experts          adamw_torch  checkpointing lora
-   zero3  frozen-tower     sgd          reentrant
"""
IS_IN_CI = {
    Job(library, model, tuple(habits), optimizer): part == "ci"
    for part, library, model, optimizer, *habits in map(str.split, _TABLE.strip().splitlines())
}
JOBS = list(IS_IN_CI)
