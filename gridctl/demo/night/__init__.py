"""A night of faults on a fleet on this machine, with nobody at the console."""
