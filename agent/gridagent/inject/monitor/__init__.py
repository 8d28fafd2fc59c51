"""Tell the runner what a training process is doing, and how it has ended."""
