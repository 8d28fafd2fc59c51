"""The console's views, a file each; `registry.py` lists them."""
