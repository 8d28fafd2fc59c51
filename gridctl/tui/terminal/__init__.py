"""Output to the terminal: screen updates, monochrome mode and the clipboard."""
