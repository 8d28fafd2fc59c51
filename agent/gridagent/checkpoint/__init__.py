"""The vault: a process of the agent that seals, codes, stores and reads checkpoints. It has no torch."""
