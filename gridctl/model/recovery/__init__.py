"""What keeps a job going: spares, checkpoints, restarts, and the proofs of them."""
