"""Adapters to external systems, one module each. They make no decisions."""
