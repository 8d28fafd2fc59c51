"""State that is folded from the journal's records."""
