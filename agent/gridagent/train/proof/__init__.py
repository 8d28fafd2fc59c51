"""Shadow steps: a spare computes a rank's real steps on the recorded results of its collectives."""
