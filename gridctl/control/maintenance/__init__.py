"""Maintenance and quarantine: what the journal says of them, and who carries them out."""
