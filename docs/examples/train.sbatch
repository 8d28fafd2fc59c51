#!/bin/bash
# sbatch train.sbatch train.py [ARGS]: three nodes train and one is a spare.
#SBATCH --job-name=llm --time=24:00:00
#SBATCH --nodes=4 --ntasks-per-node=8 --gres=gpu:8
#SBATCH --requeue --no-kill --open-mode=append

export MASTER_ADDR=$(scontrol show hostnames | head -1) MASTER_PORT=29500
srun --no-kill --wait=0 gridagent exec --auto-resume --spares "$SLURM_NTASKS_PER_NODE" -- python "$@"
gridagent outcome $?  # srun fails if a node was lost, even though training has completed
