"""Write a checkpoint at a boundary that all ranks agree on: on request, or before the job is ended."""
