"""Process groups that can be replaced, and that tolerate a dead peer."""
