# Gossip's gap by the length of the run. About an hour of one core.
- {method: [allreduce, accumadamw], topology: aer, layers: 2, width: 64, embedding_scale: 4,
   steps: [500, 1500, 15000], lr: [2e-3, 4e-3]}
