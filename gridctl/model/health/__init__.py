"""Devices, and what detection and diagnosis find in them."""
