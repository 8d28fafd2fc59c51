"""Execute any runbook's plan: confirmation, checks, steps and rollback. Pure."""
