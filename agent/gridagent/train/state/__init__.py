"""List, pack, compare and digest a rank's state."""
