"""Feed a training loop, and resume its position and its counters."""
