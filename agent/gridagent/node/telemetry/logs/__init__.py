"""Sources that follow the kernel log and log files."""
