"""The node's side of gridctl: the agent and, in `gridagent.train`, the library for training processes."""

__version__ = "0.4.0"
