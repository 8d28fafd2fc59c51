"""High availability: what several controllers share in PostgreSQL (docs/deploy/availability.md)."""
