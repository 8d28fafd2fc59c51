"""Resume data loaders and loop counters."""
