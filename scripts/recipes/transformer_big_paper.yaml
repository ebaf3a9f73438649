# The paper's WMT14 English-French run with the big transformer (arXiv 2410.11998, table 2), for 16 workers.
#
#   python scripts/finetune_translation.py --recipe scripts/recipes/transformer_big_paper.yaml --prepare_only
#   accelerate launch --config_file accelerate_configs/decentralized_aer.yaml scripts/finetune_translation.py \
#       --recipe scripts/recipes/transformer_big_paper.yaml --output_dir runs/wmt14-en-fr
#
# Add --topology allreduce for the baseline, or --optim dadam for DAdam.
#
# Source: the authors' files in WangZesen/accum-adam-nips2024, commit 77e43c8, transformer/config. They date
# from two days after the paper, whose appendix was not compared with them. Their 32,000 tokens are word
# pieces, and these are a byte-level BPE. benchmarks/RESULTS.md lists what else differs.
dataset_name: wmt/wmt14
dataset_config_name: fr-en
source_lang: en
target_lang: fr
size: big
dropout: 0.1
vocabulary_size: 32000
max_source_length: 156
max_target_length: 156
paper_protocol: true   # the authors' validation split, beam search and tokenized scores; buckets of 25 MB for plain gossip
validation_stride: 1333

optim: accumadam
accum: 8
horizon: windows
learning_rate: 7.0e-4
lr_scheduler_type: inverse_sqrt
warmup_steps: 4000
adam_beta1: 0.9
adam_beta2: 0.999
adam_epsilon: 1.0e-9
label_smoothing_factor: 0.1
max_tokens: 25000   # of a step, over all workers
num_train_epochs: 5
max_grad_norm: 0.0
tf32: true   # where the GPUs have it
dataloader_num_workers: 1   # builds the next batches during the step

save_steps: 10000   # about an hour of gossip on the paper's GPUs
save_total_limit: 2
eval_strategy: steps
eval_steps: 20000
score_during_training: true
logging_steps: 250
generation_num_beams: 4
length_penalty: 0.6

allreduce:
  optim: adam
  learning_rate: 7.0e-4
  adam_beta2: 0.98

dadam:
  learning_rate: 2.5e-3
  adam_beta1: 0.974
