"""Plan hot swaps and recoveries. Pure."""
