"""Query and change Slurm's nodes and jobs."""
