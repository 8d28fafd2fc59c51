"""The API for people who are limited to a tenant (docs/team.md)."""
