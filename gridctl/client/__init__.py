"""Reach or start the controller. The CLI and the console use this."""
