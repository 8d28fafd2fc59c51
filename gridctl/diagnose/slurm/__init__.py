"""Diagnose Slurm's node states and logs."""
