"""Let PyPI's torchvision be imported beside a CPU build of torch, where its operators do not load."""

import torch

for name in ("nms", "qnms") if torch.version.cuda is None else ():
    torch.library.define(f"torchvision::{name}", "(Tensor boxes, Tensor scores, float limit) -> Tensor")
