"""`python -m gridagent.ops.burn_in SECONDS GPUS`: a load with known results. Without GPUs, on the CPU.

Matrices of small whole numbers multiply exactly in floating point, in whatever order it is summed. So each
product is held against whole-number arithmetic on the host (Freivalds 1977), and a difference is a fault.
"""

import sys
import time
from concurrent.futures import ThreadPoolExecutor

import torch

#: Of a GPU's free memory, so much is written and read back.
_MEMORY_SHARE, _CPU_BYTES = 0.8, 64 << 20


def is_product(left: torch.Tensor, right: torch.Tensor, product: torch.Tensor) -> bool:
    """Of whole numbers, (n, n) each. Wrong with a chance of one in a million."""
    probe, told = torch.randint(1, 1 << 20, (len(left),)), product.cpu()
    return torch.equal(told, told.round()) and torch.equal(told.long() @ probe, left @ (right @ probe))


def burn(device: str, seconds: float) -> str:
    """What has gone wrong; "": nothing."""
    size = 512 if device == "cpu" else 4096
    room_bytes = _CPU_BYTES if device == "cpu" else int(torch.cuda.mem_get_info(device)[0] * _MEMORY_SHARE)
    products = torch.empty(max(2, room_bytes // (4 * size * size)), size, size, device=device)
    end_s = time.monotonic() + seconds
    while True:
        left, right = torch.randint(-8, 9, (2, size, size))
        one, other = left.to(device, torch.float32), right.to(device, torch.float32)
        for product in products:
            torch.mm(one, other, out=product)
        if not is_product(left, right, products[0]):
            return f"{device} has computed a wrong product"
        if not all(torch.equal(product, products[0]) for product in products):
            return f"{device} has given two results for one product"
        if time.monotonic() >= end_s:
            return ""


def main(seconds: float, gpus: int) -> str:
    """All devices at once: power and cooling are tried too."""
    if (seen := torch.cuda.device_count()) < gpus:
        return (
            f"torch {torch.__version__} sees {seen} of {gpus} GPUs; `load` in agent.toml names another load"
        )
    devices = [f"cuda:{index}" for index in range(seen)] or ["cpu"]
    with ThreadPoolExecutor(len(devices)) as pool:
        return "; ".join(filter(None, pool.map(lambda device: burn(device, seconds), devices)))


if __name__ == "__main__":
    sys.exit(main(float(sys.argv[1]), int(sys.argv[2])) or 0)
