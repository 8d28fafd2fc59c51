"""The Accelerate example with `dispatch_batches`. Its last batch does not divide among the ranks."""

import functools
import runpy
from pathlib import Path

import accelerate
import torch

config = accelerate.DataLoaderConfiguration(dispatch_batches=True)
accelerate.Accelerator = functools.partial(accelerate.Accelerator, dataloader_config=config)
torch.utils.data.TensorDataset.__len__ = lambda _: 155
runpy.run_path(str(Path(__file__).parents[3] / "docs/examples/train_accelerate.py"), run_name="__main__")
