"""Copies of a rank's state: hot standbys, snapshots and replicas."""
