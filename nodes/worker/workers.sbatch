#!/bin/bash
# Run an array of p2pfleet workers under Slurm (docs/own-machines.md):
#
#     sbatch workers.sbatch INVITATION_FILE [OPTION OF JOIN]...
#
#SBATCH --job-name=p2pfleet
#SBATCH --array=1-4
#SBATCH --cpus-per-task=2
#SBATCH --mem=4G
#SBATCH --time=8:05:00
#SBATCH --output=p2pfleet-%A-%a.log
#
# For GPUs (docs/gpu.md), remove one # from each of these lines, and add --gpu --trust to the
# options of join. A worker uses only the GPUs that Slurm allots to it.
##SBATCH --gpus=1
##SBATCH --mem=16G

PATH="$PATH:$HOME/.local/bin"
# With exec, the worker gets Slurm's signals, and Slurm gets the worker's exit code.
exec p2pfleet join --agree --start --profile worker --exit-when-idle 10m --for 8h "$@"
