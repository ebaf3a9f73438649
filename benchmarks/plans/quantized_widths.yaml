# The loss of All-Reduce in few bits, and of PowerSGD at the bytes of int1. About 6 hours of one core.
- &narrow {method: allreduce, seed: [0, 1, 2], gradients: [int1, int2, int4, plain], look_ahead: 0,
   embedding_scale: 4, lr: 4e-3, steps: 1000}
- &wide {<<: *narrow, width: 384, layers: 2, lr: 1e-3, steps: 400}
- &many {<<: *narrow, workers: 16, batch: 1, layers: 2, lr: 2e-3, steps: 400}
- &many_wide {<<: *wide, gradients: [int1, int2, plain], workers: 16, batch: 1}
- &large_batch {<<: *narrow, gradients: [int1, int2, plain], batch: 16, layers: 2, steps: 400}
- {<<: *narrow, seed: 0, gradients: "powersgd:6"}
- {<<: *wide, seed: 0, gradients: "powersgd:14"}
- {<<: *many, seed: 0, gradients: "powersgd:7"}
- {<<: *many_wide, seed: 0, gradients: "powersgd:15"}
- {<<: *large_batch, seed: 0, gradients: [int4, "powersgd:6"]}
