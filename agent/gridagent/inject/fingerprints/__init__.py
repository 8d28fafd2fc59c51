"""Checksums of a rank's state, which show whether a load has restored what was saved."""
