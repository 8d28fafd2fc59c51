"""The ways in which torchrun, Slurm and Kubernetes place a runner. See docs/train/launchers.md."""
