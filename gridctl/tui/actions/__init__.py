"""Operator actions in the console, with their menus and confirmations."""
