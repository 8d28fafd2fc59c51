"""Preferences, key bindings and themes."""
