"""Decide what to do about the drains of others, and which pods to guard meanwhile. Pure."""
