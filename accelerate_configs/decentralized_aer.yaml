# 4 workers on this machine's GPUs or CPUs, which gossip on the paper's topology, AER. On one host it averages
# over all workers. To train here as 4 hosts would, add `decentral_hosts: '1,1,1,1'` at the end.
compute_environment: LOCAL_MACHINE
distributed_type: MULTI_GPU   # the launcher's name for "one process per worker"; CPUs and gloo work too
num_machines: 1
num_processes: 4
machine_rank: 0
main_process_port: 0          # any free port
main_training_function: main
mixed_precision: 'no'
downcast_bf16: 'no'
rdzv_backend: static
same_network: true
use_cpu: false                # CPUs are used if there are fewer GPUs than processes; see --num_processes
gpu_ids: all
# Where hf-decentral is installed, these settings apply to any script that is launched with this file. They are
# under mpirun_config because Accelerate has no section for other packages.
mpirun_config:
  decentral_topology: aer
