"""Live and replayed data for the views."""
