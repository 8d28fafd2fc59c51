"""Serve all local users: who a process is, and acting with no more than its rights."""
