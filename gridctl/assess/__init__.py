"""Costs, forecasts, risk, the recommended action for a node, and spare ranking. Pure functions."""
