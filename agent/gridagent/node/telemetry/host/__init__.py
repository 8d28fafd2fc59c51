"""Sources that poll sysfs and procfs."""
