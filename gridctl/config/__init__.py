"""Load and validate the files of a home."""
