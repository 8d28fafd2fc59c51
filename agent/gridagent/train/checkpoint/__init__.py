"""Stage, hash, load and probe checkpoints in the training process. The checkpoint server stores them.

A session uses saving.py and resuming.py. The modules that import torch.distributed.checkpoint (DCP), which
takes a second, are imported only once a checkpoint command arrives.
"""
