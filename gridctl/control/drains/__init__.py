"""Turn the drains of others into live swaps, and hold their evictions back until then."""
