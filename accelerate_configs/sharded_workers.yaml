# All-Reduce with gradients compressed to 4 bits, between workers that FSDP2 shards.
# Models that do not fit one GPU: 2 machines with 4 GPUs each. Every machine is one worker that shares the model among
# its GPUs (FSDP2), and gradients cross the network in 4 bits. Copy this file to both.
# Only `accelerate launch` needs machine_rank (0 and 1) and main_process_ip (the address of machine 0).
compute_environment: LOCAL_MACHINE
distributed_type: FSDP
num_machines: 2
num_processes: 8
machine_rank: 0
main_process_ip: 192.0.2.1    # replace it
main_process_port: 29500
main_training_function: main
mixed_precision: bf16
downcast_bf16: 'no'
rdzv_backend: static
same_network: true
use_cpu: false
gpu_ids: all
fsdp_config:
  fsdp_version: 2
  fsdp_auto_wrap_policy: TRANSFORMER_BASED_WRAP
  fsdp_cpu_ram_efficient_loading: true
  fsdp_state_dict_type: FULL_STATE_DICT   # or a Trainer writes no model.safetensors
  fsdp_reshard_after_forward: true   # false is faster where the whole model fits a GPU
# Where hf-decentral is installed, these settings apply to any script that is launched with this file. They are
# under mpirun_config because Accelerate has no section for other packages.
mpirun_config:
  decentral_topology: allreduce
  decentral_averaging: int4
  decentral_comm_timeout: 600
