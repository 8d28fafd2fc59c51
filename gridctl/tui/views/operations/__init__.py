"""Lists of what protects jobs, of Slurm, and of the site."""
