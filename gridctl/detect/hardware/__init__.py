"""Findings about GPUs and hosts, from samples and logs."""
