# The step time of the paper's translation model (figure 6 of arXiv 2410.11998), in minutes and without a download.
# It has the shapes of transformer_base_paper.yaml, and repeats the pairs of the package.
#
#   hf-decentral reproduce translation --size times
time_only: true
max_steps: 288   # six intervals, of which the first warms up; 48 is a multiple of most topologies' periods
learning_rate: 5.0e-5   # about as far as the paper's warm-up gets in so few steps
warmup_steps: 0.1
size: base
vocabulary_size: 37120
max_source_length: 156
max_target_length: 156
paper_protocol: true   # buckets of 25 MB for plain gossip

optim: accumadam
accum: 8
horizon: windows
label_smoothing_factor: 0.1
max_tokens: 25000   # of a step, over all workers
max_grad_norm: 0.0
tf32: true
dataloader_num_workers: 1
report_to: none

allreduce:
  optim: adam
