"""The views of a folder of `gridctl launch`: all its jobs, and one of them."""
