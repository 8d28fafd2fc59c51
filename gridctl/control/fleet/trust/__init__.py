"""Which nodes and people the controller trusts: certificates, attestation, exposures."""
