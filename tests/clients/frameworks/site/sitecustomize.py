"""Let a framework's workers shard on CPUs as on GPUs, and record how each has trained.

Python loads this file in stock runs and ours alike. It must import no library, or it would change the order
in which the framework and hf_decentral patch them.
"""

import atexit
import gc
import json
import os
import runpy
import sys
from contextlib import nullcontext
from pathlib import Path

ROOT = Path(__file__).parents[4]


def adapt_torch(module):
    module.jit.script = module.jit._script.script  # ms-swift 4.6 uses this name, which torch 2.16 lacks
    module.cuda.can_device_access_peer = lambda *_: True  # Axolotl asks even without a GPU


def adapt_state(module):
    initialize, kinds = module.PartialState.__init__, module.DistributedType
    library = os.environ["JOB_LIBRARY"]

    def initialize_on_cpu(state, cpu=False, backend=None, **options):
        initialize(state, True, **options)
        if library.startswith("zero"):
            import deepspeed

            if not deepspeed.comm.is_initialized():
                deepspeed.init_distributed("gloo", auto_mpi_discovery=False)
        elif library.startswith("fsdp") and state.distributed_type == kinds.MULTI_CPU:
            state.distributed_type = kinds.MULTI_GPU

    module.PartialState.__init__ = initialize_on_cpu


def adapt_arguments(module):
    finish = module.TrainingArguments.__post_init__

    def finish_on_cpu(args):
        args.use_cpu = True  # Axolotl has no such key
        finish(args)

    module.TrainingArguments.__post_init__ = finish_on_cpu


def adapt_mesh(module):
    build = module.ParallelismConfig.build_device_mesh
    module.ParallelismConfig.build_device_mesh = lambda config, device_type: build(config, "cpu")


def adapt_loading(module):
    module.check_and_set_device_map = lambda _: None  # Axolotl names a GPU by its number


def adapt_deepspeed(module):
    module.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # only for inference, and slow to compile
    gather = module.comm.all_gather_into_tensor

    # DeepSpeed 0.18 waits only for the last of several gathers, which gloo may finish out of order.
    def gather_and_wait(*args, **options):
        if work := gather(*args, **options):
            work.wait()
        return work

    module.comm.all_gather_into_tensor = gather_and_wait


def adapt_fsdp1(module):
    module.FlatParamHandle.to_cpu = nullcontext  # it would free the only copy of the weights


def record_training(module):
    call = module.CallbackHandler.call_event
    steps = []

    def call_and_record(handler, event, args, state, *others, **options):
        if event == "on_step_end":
            steps.append(state.global_step)
        if event == "on_train_end":
            record = describe_optimizer(handler) | {"steps": steps, "log": state.log_history}
            Path(f"rank{args.process_index}.json").write_text(json.dumps(record, default=str))
        return call(handler, event, args, state, *others, **options)

    module.CallbackHandler.call_event = call_and_record


def describe_optimizer(handler):
    optimizer = handler.optimizer
    while hasattr(optimizer, "optimizer"):
        optimizer = optimizer.optimizer
    moments = [entry["exp_avg"] for entry in optimizer.state.values() if "exp_avg" in entry]
    size = sum(getattr(moment, "_local_tensor", moment).numel() for moment in moments)
    return {"optimizer": type(optimizer).__name__, "moments": size}


ADAPTERS = {
    "accelerate.state": adapt_state,
    "accelerate.parallelism_config": adapt_mesh,
    "deepspeed": adapt_deepspeed,
    "torch": adapt_torch,
    "torch.distributed.fsdp._flat_param": adapt_fsdp1,
    "transformers.modeling_utils": adapt_loading,
    "transformers.training_args": adapt_arguments,
    "transformers.trainer_callback": record_training,
}

# A run is mostly imports, whose objects the collector would scan again and again.
gc.set_threshold(1_000_000)
atexit.register(gc.freeze)
if "LOCAL_RANK" in os.environ:
    # By its path, since a stock run must not import the package.
    deferred = runpy.run_path(str(ROOT / "hf_decentral/script_patches/deferred.py"))
    for name in ADAPTERS:
        deferred["call_after_import"](name, lambda name=name: ADAPTERS[name](sys.modules[name]))
