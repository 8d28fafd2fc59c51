"""Parse the text and JSON that `gridctl diagnose` is given."""
