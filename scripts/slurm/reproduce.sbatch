#!/bin/bash
# The paper's comparisons on a SLURM cluster. Submit from a folder that all nodes share, with the Python
# environment active. Further arguments go to `hf-decentral reproduce`:
#
#   sbatch scripts/slurm/reproduce.sbatch gpt2
#   sbatch --nodes 2 scripts/slurm/reproduce.sbatch translation --seeds 3
#
# After a time-out submit it again: finished runs are kept, and the interrupted one resumes from its checkpoint.
#SBATCH --job-name=hf-decentral
#SBATCH --nodes=4
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=4
#SBATCH --exclusive
#SBATCH --time=48:00:00
#SBATCH --signal=TERM@300
set -euo pipefail
# That signal reaches only what srun started. This shell must outlive the save, or SLURM ends the job.
trap 'exit 143' TERM # runs when the present command has ended

task=${1:?give the task: gpt2 or translation}
shift
output=${OUTPUT_DIR:-runs/$task-paper}
reproduce=(hf-decentral reproduce "$task" --size paper --output-dir "$output"
    --hosts "$SLURM_NNODES" --workers "$((SLURM_NNODES * SLURM_GPUS_ON_NODE))" "$@")

if ((SLURM_NNODES > 1)); then
    "${reproduce[@]}" # writes commands.sh for the unfinished runs
    MASTER_ADDR=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | sed -n 1p)
    export MASTER_ADDR
    srun --kill-on-bad-exit=1 sh -c 'MACHINE_RANK=$SLURM_NODEID exec sh "$0"' "$output/commands.sh"
    "${reproduce[@]}" # reports
else
    srun "${reproduce[@]}" # trains and reports
fi
