"""Small modules for every layer of the training process."""
