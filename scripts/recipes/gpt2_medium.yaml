# The paper's comparison at a size in which computing dominates: 1 million parameters, in under an hour on two cores.
# Bring 15 MB of text or more, to repeat none of it:
#
#   hf-decentral reproduce gpt2 --size medium --data my/texts --link 150mbit --seconds 600
#
# Both sides were tuned in runs of 500 steps with seed 7, on 24 MB of English prose; see benchmarks/RESULTS.md.
tokenizer: bpe:2048
n_layer: 4
n_head: 4
n_embd: 128
block_size: 64
one_core: true

accum: 2            # of accumadamw
horizon: steps
beta1: 0.9
beta2: 0.98
weight_decay: 0.1
clip: 1.0
lr: 1.5e-3
embedding_scale: 4.0
warmup_steps: 60
max_steps: 1500
global_batch_size: 32
batch_size: 32      # at most

log_every: 50
eval_every: 75
eval_contexts: 512
