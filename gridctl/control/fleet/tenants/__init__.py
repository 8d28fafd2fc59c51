"""Assign nodes, ranks and spares to tenants."""
