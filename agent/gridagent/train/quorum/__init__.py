"""Quorum steps: a step commits without the replicas that are slow or dead. See docs/train/quorum.md."""
