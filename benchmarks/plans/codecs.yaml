# What fewer bytes and fewer rounds cost in validation loss at equal tokens (benchmarks/compare_quality.py --plan): 500
# steps, 4 workers.
- method: allreduce
  embedding_scale: [1.0, 4.0]
  lr: [2e-3, 4e-3]
  steps: 500
  seed: [0, 1, 2]
- method: dadamw
  topology: one_peer_exponential
  averaging: [plain, bf16, int8, int4, top_k(0.05)]
  embedding_scale: 4.0
  lr: 4e-3
  steps: 500
  seed: [0, 1, 2]
- method: dadamw
  topology: ['every(4, one_peer_exponential)', 'above(1.0, one_peer_exponential)', 'above(2.0, one_peer_exponential)']
  embedding_scale: 4.0
  lr: 4e-3
  steps: 500
  seed: [0, 1, 2]
