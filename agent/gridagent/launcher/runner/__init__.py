"""`gridagent exec --max-restarts`: restart any command in place. See docs/restarts.md."""
