"""The commands, a file for each group; `gridctl.cli.app` lists them."""
