"""The commands, one module per group; registry.py lists them."""
