# The model of transformer_tiny.yaml, for 100 steps of four workers on the few hundred pairs of the package:
#
#   hf-decentral reproduce translation --size tiny
#
# Both sides were tuned for this run with equally many trials; see benchmarks/RESULTS.md.
# For other data or lengths, start from transformer_tiny.yaml.
size: tiny
max_source_length: 48
max_target_length: 48

optim: accumadam
accum: 2
horizon: steps
learning_rate: 4.0e-3
adam_beta1: 0.85
adam_beta2: 0.98
lr_scheduler_type: inverse_sqrt
warmup_steps: 40
max_tokens: 2000
max_steps: 100

eval_strategy: steps
eval_steps: 0.1   # a share of the run
save_strategy: "no"
logging_steps: 20
generation_num_beams: 1
report_to: none

allreduce:
  optim: adam
