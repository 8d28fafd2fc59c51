"""Guided maintenance windows and quarantine."""
