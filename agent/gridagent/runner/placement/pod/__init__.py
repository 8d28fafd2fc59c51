"""`gridagent pod`: the launcher in each pod of an Indexed Job. See docs/train/launchers.md."""
