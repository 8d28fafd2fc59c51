"""Diagnose the kernel, PCIe and network adapters."""
