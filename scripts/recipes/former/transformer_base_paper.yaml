# The English-German recipe of release 0.2.0, with which the runs that it began resume. Do not change it.
# It follows the authors' later example, not the paper; new runs take ../transformer_base_paper.yaml.
dataset_name: wmt/wmt14
dataset_config_name: de-en
source_lang: en
target_lang: de
size: base
vocabulary_size: 37120
max_source_length: 156
max_target_length: 156
paper_protocol: true   # the authors' validation split, beam search and tokenized BLEU

optim: accumadam
accum: 4
horizon: windows
learning_rate: 7.0e-4
lr_scheduler_type: inverse_sqrt
warmup_steps: 4000
adam_beta1: 0.9
adam_beta2: 0.999
adam_epsilon: 1.0e-9
label_smoothing_factor: 0.1
max_tokens: 25000   # of a step, over all workers
num_train_epochs: 20
max_grad_norm: 0.0
fp16: true

save_steps: 2000
save_total_limit: 5
eval_strategy: steps
eval_steps: 2000
logging_steps: 250
generation_num_beams: 4
length_penalty: 0.6

allreduce:
  optim: adam
  learning_rate: 7.0e-4
  adam_beta2: 0.98
