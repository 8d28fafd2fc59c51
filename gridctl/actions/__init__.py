"""What an operator can do to a fleet, declared once for the command line and the console."""
