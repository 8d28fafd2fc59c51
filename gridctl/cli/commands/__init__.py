"""The commands, one module per group; `gridctl/actions/catalog.py` lists them."""
