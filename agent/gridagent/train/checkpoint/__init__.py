"""Checkpoints inside the training process: staged, hashed, loaded and tried here; stored by the vault.

saving.py and resuming.py are what a session has. The others import torch.distributed.checkpoint (DCP), which
takes a second, and are imported once there is an order.
"""
