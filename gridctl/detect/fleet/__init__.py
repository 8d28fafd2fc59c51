"""Findings that several nodes share, and the circuit breaker."""
