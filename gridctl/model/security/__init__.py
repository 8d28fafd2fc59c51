"""People, tenants, keys and attestation."""
