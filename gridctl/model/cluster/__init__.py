"""The cluster around the fleet: its schedulers, host names and network."""
