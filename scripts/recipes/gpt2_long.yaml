# The paper's comparison at a size for two cores. Gossip catches up with All-Reduce only in long runs, so the model
# is tiny (42,000 parameters) and reads 145 tokens per parameter. Bring 13 MB of text or more, to repeat none of it:
#
#   hf-decentral reproduce gpt2 --size long --data my/texts --link 100mbit
#
# Both sides are tuned, on 24 MB of English prose.
tokenizer: bpe:512
n_layer: 2
n_head: 2
n_embd: 32
block_size: 16

accum: 4            # of accumadamw
horizon: windows
beta1: 0.9
beta2: 0.995
weight_decay: 0.1
clip: 1.0
lr: 3.0e-3
embedding_scale: 4.0
min_lr: 0.0
warmup_steps: 100
max_steps: 12000
batch_size: 8

log_every: 200
eval_every: 1000
eval_contexts: 4096
save_every: 3000

# AccumAdam's betas count windows of 4 steps. The baseline gains from an equally long memory.
allreduce:
  lr: 4.0e-3
  beta1: 0.975
  beta2: 0.999
