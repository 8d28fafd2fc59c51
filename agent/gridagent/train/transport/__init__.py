"""Send state between processes, encrypted and verified."""
