"""Check a resume that a script or its framework makes by itself."""
