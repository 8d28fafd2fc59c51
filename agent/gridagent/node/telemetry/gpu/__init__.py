"""GPU sources. Vendor libraries run in a child process, since they hang with their GPU."""
