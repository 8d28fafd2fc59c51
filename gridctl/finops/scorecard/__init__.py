"""Scorecards of the fleet, of its node classes and of nodes on offer."""
