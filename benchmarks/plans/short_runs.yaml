# Quality at equal tokens (benchmarks/compare_quality.py --plan): 2,000 steps, 4 workers,
# 1.06 M parameters; about 5 minutes of one core a run. Runs already found are left out.

# The rate of each method, and of the embeddings.
- {method: allreduce, embedding_scale: [1.0, 4.0], lr: [2e-3, 4e-3, 8e-3]}
- {method: dadamw, topology: aer, embedding_scale: 4.0, lr: [2e-3, 4e-3]}
- {method: dadamw, topology: [aer, complete], embedding_scale: 2.0, lr: 8e-3}
- {method: accumadamw, topology: [aer, complete], horizon: [windows, steps], lr: [1e-3, 2e-3, 4e-3]}
- {method: accumadamw, topology: [aer, complete], embedding_scale: 4.0, lr: 2e-3}
# Three seeds of the best.
- {method: allreduce, embedding_scale: [1.0, 2.0, 4.0], lr: 4e-3, seed: [0, 1, 2]}
- {method: dadamw, topology: [aer, complete], embedding_scale: 4.0, lr: 4e-3, seed: [0, 1, 2]}
- {method: accumadamw, topology: aer, embedding_scale: 4.0, lr: 2e-3, seed: [1, 2]}
- {method: dadamw, topology: complete, embedding_scale: 2.0, lr: 8e-3, seed: [1, 2]}
# What else might close the gap: more averaging at first, a window that begins later, another order, larger batches.
- {method: dadamw, topology: aer, complete_steps: 500, embedding_scale: 4.0, lr: 4e-3}
- {method: accumadamw, topology: aer, horizon: steps, accum_warmup: 500, embedding_scale: 4.0, lr: 2e-3}
- {method: dadamw, topology: complete, order: atc, embedding_scale: 2.0, lr: 8e-3}
- {method: allreduce, batch: 8, embedding_scale: [1.0, 4.0], lr: 4e-3}
- {method: dadamw, topology: aer, batch: 8, embedding_scale: 4.0, lr: 4e-3}
