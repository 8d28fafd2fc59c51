"""The `restart` runbook: end all ranks of a job, and start them again inside its allocation."""
