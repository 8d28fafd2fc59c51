"""The script's own variables, and all that its objects hold: found by a walk, and moved with the rank."""
