"""The controller's side of Kubernetes: what it reports there, and what it lists from there."""
