#!/usr/bin/env bash
# Run `sbatch train.sbatch python train.py` from a directory shared by all nodes, with flodl-tw on PATH.
# For one GPU, also pass sbatch `--nodes=1 --gpus-per-node=1`. Several nodes need Slurm 22.05 or later.
# On SIGTERM, ranks should save a checkpoint and exit. The requeued job resumes from it.
# If the program uses Hugging Face's Trainer, `FLODL_TW_AUTO_RESUME=1 sbatch ...` makes it do both.
#SBATCH --nodes=4
# That one task starts a rank for each GPU.
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=8
#SBATCH --cpus-per-task=32
#SBATCH --mem-per-gpu=32G
#SBATCH --time=24:00:00
# Start to save three minutes before the time limit. If a step and a save take over 150 s, raise this,
# but keep it well below --time.
#SBATCH --signal=B:USR1@180
#SBATCH --requeue
# If a node fails, let flodl-tw decide whether the job continues or is requeued.
#SBATCH --no-kill
#SBATCH --open-mode=append

# Put options before the --. If the program keeps its global batch size on fewer nodes, add --min-nodes N.
exec flodl-tw batch -- "$@"
