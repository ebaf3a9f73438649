# scripts/recipes/gpt2_long.yaml on the simulator: 2 to 4 minutes of one core a run.
- &gossip
  method: accumadamw
  lr: 3e-3
  beta2: 0.995
  embedding_scale: 4
  final_rate: 0
  steps: 12000
  layers: 2
  heads: 2
  width: 32
  vocabulary: 512
  block: 16
  batch: 8
  contexts: 4096
  seed: [1, 2]
- {<<: *gossip, method: allreduce, lr: 4e-3, beta1: 0.975, beta2: 0.999}
