"""Move a rank to another process."""
