"""A runner with `--max-restarts`, which starts its command again when the controller says so."""
