"""Keep what ranks print, for `gridctl logs`."""
