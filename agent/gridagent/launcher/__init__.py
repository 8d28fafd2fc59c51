"""Run ranks under torchrun, `accelerate launch` and srun: see docs/train/launchers.md."""
