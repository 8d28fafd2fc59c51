"""Turn node records into findings, verdicts and decisions. Pure: no clock, randomness or file access."""
