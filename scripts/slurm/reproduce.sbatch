#!/bin/bash
# The paper's comparisons on a Slurm cluster; see docs/start/slurm.md. Submit from a folder that all nodes share, with
# the Python environment active. Further arguments go to `hf-decentral reproduce`:
#
#   sbatch scripts/slurm/reproduce.sbatch gpt2
#   sbatch --nodes 2 scripts/slurm/reproduce.sbatch translation --seeds 3
#
# At its time limit the job saves and requeues itself. It prepares the data while it holds the GPUs, which
# `hf-decentral reproduce gpt2 --size paper --submit` avoids.
#SBATCH --job-name=hf-decentral
#SBATCH --nodes=4
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=4
#SBATCH --exclusive
#SBATCH --time=48:00:00
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=B:USR1@300
set -euo pipefail
# The time to save: that notice, and the minute by which it may come early.
export TORCH_ELASTIC_SHUTDOWN_TIMEOUT=${TORCH_ELASTIC_SHUTDOWN_TIMEOUT:-360}

task=${1:?give the task: gpt2 or translation}
shift
exec hf-decentral reproduce "$task" --slurm --size paper ${OUTPUT_DIR:+--output-dir "$OUTPUT_DIR"} "$@"
