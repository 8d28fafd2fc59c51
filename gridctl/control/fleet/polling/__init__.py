"""Keep every node's status and read its stream."""
