# Fine-tune t5-small on the bundled English-German pairs, for the few steps that two cores take in minutes:
#
#   hf-decentral reproduce translation --size quick
#
# Gossip takes the learning rate that was the best for All-Reduce; see benchmarks/RESULTS.md.
model: google-t5/t5-small
dataset_name: bundled-en-de
max_eval_samples: 96
one_core: true

optim: accumadam
accum: 4
horizon: short
learning_rate: 8.0e-4
max_tokens: 384
max_steps: 30

eval_strategy: "no"   # the script validates once, at the end
per_device_eval_batch_size: 32
generation_num_beams: 1
save_strategy: "no"
logging_steps: 2
report_to: none

allreduce:
  optim: adam
