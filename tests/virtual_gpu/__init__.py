"""Run any command on virtual NVIDIA GPUs with a virtual NCCL. Needs g++ and torch 2.16 from PyPI.

    python -m tests.virtual_gpu hf-decentral doctor     # the first call compiles
    VIRTUAL_GPU_LOG=DIR python -m tests.virtual_gpu accelerate launch --config_file FILE train.py
    python -m tests.virtual_gpu --report DIR            # kernels, host syncs and bytes of a steady step

To torch the tensors are ``cuda:N`` tensors, so autograd, autocast, GradScaler, DDP and FSDP2 take their CUDA
paths; each operation runs the CPU kernel on the same memory. A machine has four GPUs, or those that
CUDA_VISIBLE_DEVICES names. "nccl" is gloo behind NCCL's rules. Each of its calls completes before it returns,
so workers that call communicators in different orders hang. VIRTUAL_GPU_CAPABILITY=7.5 reports a T4's
compute capability. bitsandbytes, Triton and the Hub's kernels are hidden. DeepSpeed takes its CUDA branch,
without its compiled operations.

It raises as a GPU would for mixed devices, a generator of the wrong device, ``.numpy()``, a bad device index
and integer matrix products; in NCCL for CPU or strided tensors, int16, bitwise reductions, two ranks on one
GPU, and several machines on the loopback interface. NCCL's all_to_all and reduce_scatter of lists are
missing. These findings are printed, and the run goes on:

    race     two streams touch the same bytes in no order; false for interleaved strided views
    reuse    a stream goes on after freeing memory that another may still use, without ``record_stream``
    foreign  a kernel runs on another GPU than the worker's or VIRTUAL_GPU_SPARE, of several that are visible
    queued   a thread that answers reads or rescues uses a stream that may be NCCL's, or wait for it
    load     such a thread is the first to launch a kernel; CUDA would load it once NCCL's kernel has ended

A communicator runs its calls in order, so between distant machines each ``nccl`` event costs a round trip.

As in torch 2.15, ``get_future()`` makes the calling stream wait for NCCL. On the default stream that counts
as a ``stall``, which ``--report`` lists. VIRTUAL_GPU_NCCL=2.14 gives the futures of the other releases.

It cannot see: time; CUDA's rounding; dtypes that only one CUDA kernel lacks; Triton, so torch.compile fails;
the memory of NCCL, cuBLAS and the allocator's cache; NCCL's watchdog; host reads of pinned memory before a
copy ends. Events are complete at once, and one thread's wait counts for all threads. A 0-dim CPU input passes
in every operation. Attention is not fused. A fused operation or a ``cat`` counts as one kernel, and so does a
foreach operation on dense tensors with matching strides, though CUDA needs one for every few dozen tensors.
"""
