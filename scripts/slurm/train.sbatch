#!/bin/bash
# Your own script on a Slurm cluster, with one gossiping worker for each GPU; see docs/start/slurm.md. Submit from the
# shared folder with this file and accelerate_configs/ (`hf-decentral init --all` writes both), with the environment active:
#
#   sbatch scripts/slurm/train.sbatch train.py --optim accumadam --output_dir runs/mine
#   sbatch --nodes 4 scripts/slurm/train.sbatch --config_file accelerate_configs/auto.yaml train.py
#
# Flags before the script go to `accelerate launch`. At its time limit the job saves, requeues itself and resumes.
#SBATCH --job-name=hf-decentral
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=4
#SBATCH --exclusive
#SBATCH --time=24:00:00
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=B:USR1@300
set -euo pipefail
# The time to save: that notice, and the minute by which it may come early.
export TORCH_ELASTIC_SHUTDOWN_TIMEOUT=${TORCH_ELASTIC_SHUTDOWN_TIMEOUT:-360}

: "${1:?give your script and its flags}"
exec python -m hf_decentral.launch.slurm --config_file accelerate_configs/decentralized_aer.yaml "$@"
