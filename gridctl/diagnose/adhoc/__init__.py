"""Diagnose JSON documents that have no fixed schema."""
