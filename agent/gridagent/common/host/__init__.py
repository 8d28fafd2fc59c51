"""The machine's files, memory, disk space and reachability."""
