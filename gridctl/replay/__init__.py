"""Play recordings through the watchdog, and score the result."""
