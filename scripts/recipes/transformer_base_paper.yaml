# The paper's WMT14 English-German run (arXiv 2410.11998, table 2 and figure 7), for 16 workers.
#
#   python scripts/finetune_translation.py --recipe scripts/recipes/transformer_base_paper.yaml --prepare_only
#   accelerate launch --config_file accelerate_configs/decentralized_aer.yaml scripts/finetune_translation.py \
#       --recipe scripts/recipes/transformer_base_paper.yaml --output_dir runs/wmt14-en-de
#
# Add --topology allreduce for the baseline, or --optim dadam for DAdam.
#
# Source: the authors' files in WangZesen/accum-adam-nips2024, commit 77e43c8, transformer/config. They date
# from two days after the paper, whose appendix was not compared with them. Two things are uncertain:
# - AccumAdam had a window of 6 and a learning rate of 1.2e-3 in their commits of three months earlier.
# - Their files for All-Reduce and DAdam stop after 4 epochs. Figure 7 and the earlier commits have 24.
# benchmarks/RESULTS.md lists what still differs; the paper's BLEU and METEOR are the tokenized ones.
former_recipe: former/transformer_base_paper.yaml

dataset_name: wmt/wmt14
dataset_config_name: de-en
source_lang: en
target_lang: de
size: base
vocabulary_size: 37120
max_source_length: 156
max_target_length: 156
paper_protocol: true   # the authors' validation split, beam search and tokenized scores; buckets of 25 MB for plain gossip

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
num_train_epochs: 24
max_grad_norm: 0.0
tf32: true   # where the GPUs have it
dataloader_num_workers: 1   # builds the next batches during the step

# With --average_last, add --save_steps 2000, so that the averaged checkpoints are close together.
save_steps: 30000   # on the paper's GPUs, 40 minutes of gossip or 100 of All-Reduce
save_total_limit: 5
eval_strategy: steps
eval_steps: 6000   # about an epoch
score_during_training: true
logging_steps: 250
generation_num_beams: 4
length_penalty: 0.6

allreduce:
  optim: adam
  learning_rate: 7.0e-4
  adam_beta2: 0.98

dadam:
  learning_rate: 4.0e-3
  adam_beta1: 0.974
