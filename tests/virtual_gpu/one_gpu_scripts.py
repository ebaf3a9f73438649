"""Check on two virtual GPUs that scripts for one GPU end at the weights in FOLDER/alone.pt."""

import sys

import torch

from tests.sync.allreduce.reducer.habits import make_trainer, measure_error, train

if __name__ == "__main__":
    folder = sys.argv[1]
    alone = torch.load(f"{folder}/alone.pt")
    for name in ("InnerModel", "ReentrantAndEverDeeper", "RarelyUsedLayer", "Unfreezes", "WeightsOutside"):
        for averaging, tolerance in (("plain", 1e-5), ("int8", 0.01)):
            trainer = make_trainer(folder, name, {"averaging": averaging, "hosts": "1,1"}, use_cpu=False)
            trainer.accelerator.ddp_handler.gradient_as_bucket_view = averaging == "int8"
            assert trainer.model.head.weight.is_cuda
            assert measure_error(train(trainer), alone[name]) <= tolerance, (name, averaging)
