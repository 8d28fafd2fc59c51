"""What failures cost and what to buy: pure, seeded models of a scenario and a fleet's record."""
