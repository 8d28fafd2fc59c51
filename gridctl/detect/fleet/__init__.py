"""Findings that several nodes share."""
