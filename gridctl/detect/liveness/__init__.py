"""Findings about nodes, GPUs and sources that stop reporting."""
