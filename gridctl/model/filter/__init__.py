"""The filter language of `--where` and of the console."""
