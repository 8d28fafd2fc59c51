"""Rules for draining nodes and changing allocations in Slurm. Pure."""
