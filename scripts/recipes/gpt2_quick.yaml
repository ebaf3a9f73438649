# The paper's comparison in a few minutes on two cores: AccumAdam as published, beside DDP, its bf16 hook and one machine.
#
#   hf-decentral reproduce gpt2 --size quick
#
# The model has 135,000 parameters, and reads 59 % of the bundled text once.
# These settings were the best for both All-Reduce and gossip; see benchmarks/RESULTS.md.
dataset: bundled-prose
tokenizer: bpe:512
n_layer: 2
n_head: 2
n_embd: 64
block_size: 32
one_core: true

accum: 4            # of accumadamw
horizon: windows
beta1: 0.8
beta2: 0.99
weight_decay: 0.1
clip: 1.0
lr: 8.0e-3
embedding_scale: 4.0
min_lr: 0.0
warmup_steps: 200
max_steps: 1000
global_batch_size: 32
batch_size: 32      # at most

log_every: 25
eval_every: 100
eval_contexts: 1024
