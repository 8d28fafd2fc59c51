"""What a session tells its agent and its user."""
