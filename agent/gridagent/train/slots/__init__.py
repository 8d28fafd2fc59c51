"""Slots: cheap copies of the state after a rank's last few steps, in memory that outlives its process."""
