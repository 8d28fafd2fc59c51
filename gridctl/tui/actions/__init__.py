"""What an operator can do from the console, with its menus and confirmations."""
