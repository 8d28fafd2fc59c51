"""Give each kind of data loader a position that can be read and restored."""
