"""Poll the agents, follow their streams, and hold their lease."""
