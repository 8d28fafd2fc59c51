"""How many spares to hold, and of which kind."""
