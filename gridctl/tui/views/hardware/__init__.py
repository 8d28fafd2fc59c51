"""The drill-down from a rack to a node, a GPU and an Xid."""
