# The model of gpt2_tiny.yaml, for 200 steps of four workers on the small text of the package:
#
#   hf-decentral reproduce gpt2 --size tiny
#
# Both sides were tuned for this run with equally many trials; see benchmarks/RESULTS.md.
# For other data or lengths, start from gpt2_tiny.yaml.
tokenizer: bpe:2048
n_layer: 4
n_head: 4
n_embd: 128
block_size: 64

accum: 2            # of accumadamw
horizon: steps
beta1: 0.85
beta2: 0.98
weight_decay: 0.1
clip: 1.0
lr: 1.5e-3
min_lr_ratio: 0.6667
embedding_scale: 20.0
warmup_steps: 60
max_steps: 200
batch_size: 8

log_every: 10
eval_every: 20
eval_contexts: 256

allreduce:
  lr: 1.0e-3
  min_lr_ratio: 0.2
