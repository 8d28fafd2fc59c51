"""The recovery ladder, and the upkeep of jobs that run under runners."""
