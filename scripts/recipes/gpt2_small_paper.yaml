# GPT-2 small on OpenWebText as in "From Promise to Practice: Realizing High-performance Decentralized
# Training" (ICLR 2025, arXiv 2410.11998). The settings are those of the authors' published configs.
# They ran 4 hosts of 4 GPUs; on 2 hosts every second round of aer is a global mean, which is an easier case.
#
#   python scripts/pretrain_gpt2.py --recipe scripts/recipes/gpt2_small_paper.yaml --prepare_only   # on each host
#   accelerate launch --config_file accelerate_configs/decentralized_aer.yaml --num_machines 4 --num_processes 16 \
#       --machine_rank RANK --main_process_ip ADDRESS --main_process_port 29500 scripts/pretrain_gpt2.py \
#       --recipe scripts/recipes/gpt2_small_paper.yaml --topology aer --averaging plain --output_dir runs/gpt2_small
#
# The topology is left to the command line, since named here it would win over a launch file; aer is the paper's.
# With it the script takes accumadamw, and adamw for the baseline, --topology allreduce.
dataset: openwebtext
tokenizer: gpt2
validation_fraction: 0.0005
paper_protocol: true   # random validation documents and offsets; buckets of 25 MB for plain gossip

n_layer: 12
n_head: 12
n_embd: 768
vocab_size: 50304   # 50,257 rounded up to a multiple of 64
block_size: 1024
bias: false
dropout: 0.0

accum: 8            # of accumadamw
horizon: windows
beta1: 0.9
beta2: 0.98
weight_decay: 0.1
clip: 1.0
lr: 6.0e-4
min_lr: 6.0e-5
warmup_steps: 2000
max_steps: 600000

global_batch_size: 480
batch_size: 30      # at most; lower it if memory runs out, and gradient accumulation makes up for it
average_every: 1000
mixed_precision: fp16
compile: true

log_every: 100
eval_every: 1000
eval_contexts: 4096
save_every: 20000   # about an hour on the paper's GPUs

allreduce:
  optim: adamw
  lr: 6.0e-4
  beta2: 0.95
