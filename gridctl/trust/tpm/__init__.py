"""Verify what a TPM 2.0 says, with `cryptography` alone. The formats are the TPM Library Specification's."""
