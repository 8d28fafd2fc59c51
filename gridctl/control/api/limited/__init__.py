"""The API for people who are limited to a tenant (docs/security/people-and-tenants.md)."""
