"""The FinOps and scorecard views."""
