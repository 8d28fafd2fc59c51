"""Rule tables and classification, shared by `detect` and `diagnose`. Pure."""
