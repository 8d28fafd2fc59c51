"""What a training process holds: its context, the session's runtime, and the inventory of its state."""
