"""What installs gridctl on a cluster."""
