"""Choose a training process's level of protection, test it, and load what it needs."""
