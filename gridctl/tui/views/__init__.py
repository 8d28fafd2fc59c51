"""The console's views, a file each; `gridctl/actions/catalog.py` lists them."""
