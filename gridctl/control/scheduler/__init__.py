"""Slurm and Kubernetes behind one interface, and the mirroring of cordons to them."""
