"""Open incidents from findings, assess risk, and send notifications."""
