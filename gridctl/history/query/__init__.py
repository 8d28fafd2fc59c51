"""Query and export the history."""
