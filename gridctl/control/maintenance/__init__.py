"""Carry out maintenances and quarantines."""
