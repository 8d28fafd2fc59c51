"""Verify the journal, and list who did what."""
