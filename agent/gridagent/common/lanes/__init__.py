"""Traffic classes, and how snapshots and checkpoints travel in them."""
