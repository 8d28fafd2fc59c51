"""Measure the paths to other nodes, and set up this node's queues and MPTCP."""
