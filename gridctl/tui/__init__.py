"""The console: a Textual app that shows the controller's state and sends it requests. It decides nothing."""
