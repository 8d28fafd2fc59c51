"""The commands, one module per group; `gridctl.cli.app` lists them."""
