"""Seeded recordings of simulated fleets, with ground truth. Independent of the detectors and their rules."""
