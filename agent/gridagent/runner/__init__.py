"""`gridagent exec --max-restarts`: restart any command in place. See docs/train/launchers.md."""
