"""The operator's side of gridctl: detect faults, then plan, run and record handovers of training ranks."""

__version__ = "0.4.0"
