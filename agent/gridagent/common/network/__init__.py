"""The network between nodes. Nothing here imports torch."""
