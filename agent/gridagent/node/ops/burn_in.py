"""`python -m gridagent.node.ops.burn_in SECONDS GPUS`: a self-checking load, on the CPU if there is no GPU.

Matrices of small integers multiply exactly in floating point, in any summation order. So each product is
checked against integer arithmetic on the host (Freivalds 1977), and any difference is a fault.
"""

import sys
import time
from concurrent.futures import ThreadPoolExecutor

import torch

#: The share of a GPU's free memory that is written and read back.
_MEMORY_SHARE, _CPU_BYTES = 0.8, 64 << 20


def is_product(left: torch.Tensor, right: torch.Tensor, product: torch.Tensor) -> bool:
    """Return whether `product` is `left @ right`, for (n, n) integers. Misses one error in a million."""
    probe, result = torch.randint(1, 1 << 20, (len(left),)), product.cpu()
    return torch.equal(result, result.round()) and torch.equal(result.long() @ probe, left @ (right @ probe))


def burn(device: str, seconds: float) -> str:
    """Load one device and return the fault found, or ""."""
    size = 512 if device == "cpu" else 4096
    budget_bytes = (
        _CPU_BYTES
        if device == "cpu"
        else int(torch.get_device_module().mem_get_info(device)[0] * _MEMORY_SHARE)
    )
    products = torch.empty(max(2, budget_bytes // (4 * size * size)), size, size, device=device)
    end_s = time.monotonic() + seconds
    while True:
        left, right = torch.randint(-8, 9, (2, size, size))
        left_float, right_float = left.to(device, torch.float32), right.to(device, torch.float32)
        for product in products:
            torch.mm(left_float, right_float, out=product)
        if not is_product(left, right, products[0]):
            return f"{device} computed a wrong matrix product"
        if not all(torch.equal(product, products[0]) for product in products):
            return f"{device} returned different results for the same matrix product"
        if time.monotonic() >= end_s:
            return ""


def main(seconds: float, gpus: int) -> str:
    """Load all devices at once, which also tests power and cooling."""
    if (seen := torch.accelerator.device_count()) < gpus:
        return (
            f"torch {torch.__version__} sees {seen} of {gpus} GPUs; set `load` in agent.toml to use another"
        )
    devices = [f"{torch.accelerator.current_accelerator()}:{index}" for index in range(seen)] or ["cpu"]
    with ThreadPoolExecutor(len(devices)) as pool:
        return "; ".join(filter(None, pool.map(lambda device: burn(device, seconds), devices)))


if __name__ == "__main__":
    sys.exit(main(float(sys.argv[1]), int(sys.argv[2])) or 0)
