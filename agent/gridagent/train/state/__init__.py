"""Pack, compare and digest the parts of a rank's state: tensors, optimizers, random states."""
