# DiLoCo and its compressed variants at their default settings (benchmarks/compare_quality.py --plan), 4 workers.
- &run
  method: dadamw
  order: atc
  topology: every(15, complete)
  averaging: sparseloco
  layers: 2
  width: 64
  steps: 1500
  embedding_scale: 4.0
  lr: 2e-3
- <<: *run
  topology: every(16, complete)
  averaging: [diloco(int4), diloco]
- <<: *run
  topology: every(4, complete)
  averaging: streaming_diloco(int4)
