# The job measures its link and its first steps, and chooses its method. The script keeps its optimizer.
# This file is for a DeepSpeed ZeRO-3 job on 2 nodes with 4 GPUs each; see docs/start/cluster.md.
# Copy it to both nodes, set machine_rank to 0 and 1, and main_process_ip to the address of node 0.
compute_environment: LOCAL_MACHINE
distributed_type: DEEPSPEED
num_machines: 2
num_processes: 8
machine_rank: 0
main_process_ip: 192.0.2.1    # replace it
main_process_port: 29500
main_training_function: main
mixed_precision: 'no'         # for bf16, write it here and give a Trainer --bf16; DeepSpeed needs both
downcast_bf16: 'no'
rdzv_backend: static
same_network: true
use_cpu: false
gpu_ids: all
deepspeed_config:
  deepspeed_multinode_launcher: standard
  zero_stage: 3
  zero3_save_16bit_model: true            # or a Trainer writes no model.safetensors
# Where hf-decentral is installed, these settings apply to any script that is launched with this file. They are
# under mpirun_config because Accelerate has no section for other packages.
mpirun_config:
  decentral_method: auto      # or compression, gossip or off
