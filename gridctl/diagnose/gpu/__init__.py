"""Diagnose GPUs and NVLink from kernel lines and vendor tools."""
