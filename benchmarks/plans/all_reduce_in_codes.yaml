# All-Reduce in 4 bits: what it costs in loss with 4 and with 16 workers, beside PowerSGD,
# which Accelerate has; and how late a run that begins with gossip may go over to it. About 5 minutes of one core a run.

- {method: allreduce, gradients: [plain, int4, "powersgd:4"], embedding_scale: 4, lr: 4e-3, steps: 1000, seed: [0, 1, 2]}
- {method: allreduce, gradients: [plain, int4], workers: 16, batch: 1, embedding_scale: 4, lr: 4e-3, steps: 500,
   seed: [0, 1, 2]}
- {method: dadamw, topology: ["then(aer, 500, allreduce)", "then(aer, 700, allreduce)"], gradients: int4,
   embedding_scale: 4, lr: 4e-3, steps: 1000, seed: [0, 1, 2]}
