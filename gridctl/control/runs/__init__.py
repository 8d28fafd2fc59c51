"""Make plans and execute their runs."""
