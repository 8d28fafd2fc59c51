"""Findings about jobs: hangs, stragglers and dead ranks."""
