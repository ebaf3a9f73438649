# int1 and int2 with look-ahead beside plain All-Reduce, at 4,096, 512 and 16,384 tokens a step.
# About 3 hours of one core.
- &middle {method: allreduce, layers: 2, embedding_scale: 4, batch: 16, steps: 400, lr: [2e-3, 4e-3, 8e-3]}
- {<<: *middle, lr: 4e-3, seed: [1, 2]}
- {<<: *middle, gradients: int1, lr: [4e-3, 8e-3], seed: [0, 1, 2]}
- {<<: *middle, gradients: [plain, int2], look_ahead: 0.5, lr: 4e-3}
- &small {<<: *middle, batch: 2, steps: 1000, lr: [5e-4, 1e-3, 2e-3, 4e-3, 8e-3]}
- {<<: *small, gradients: int1, lr: [1e-3, 2e-3, 4e-3, 8e-3]}
- {<<: *small, look_ahead: 0.5, lr: 2e-3}
- {<<: *small, look_ahead: 0.5, lr: 4e-3, final_rate: 1}
- &large {<<: *middle, batch: 64, steps: 150, warmup: 40, lr: [1e-3, 2e-3, 4e-3, 8e-3]}
- {<<: *large, gradients: int1, lr: [2e-3, 4e-3, 8e-3]}
- {<<: *large, look_ahead: 0.5, lr: 2e-3}
