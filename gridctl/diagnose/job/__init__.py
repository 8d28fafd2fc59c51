"""Diagnose the logs and checkpoints of a training job."""
