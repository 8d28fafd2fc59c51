"""`python -m gridagent.node.ops.node_test_child ORDER FD`: the node test's work, a process for each device.

It prints a line of JSON after each part, so that the agent knows how far a process has come that hangs.
FD is the socket at which the partner meets this node, or -1.
"""

import os
import socket
import sys
import time
from collections.abc import Callable
from datetime import timedelta
from functools import partial

import msgspec
import torch
import torch.distributed as dist

from gridagent.node.ops.burn_in import is_product
from gridagent.runner.tree import die_with
from gridagent.wire.node_test import ERROR, PASSED, SKIPPED, WRONG, Part, Run
from gridagent.wire.runner import Rendezvous

#: The side of the matrices, and the numbers in an all-reduce: for a CPU, and for a GPU.
_CPU_SIZES, _GPU_SIZES = (512, 1 << 20), (2048, 1 << 24)
_TIMINGS, _TIMING_S = 5, 0.05
#: A device that has taken this long for single products is not timed again.
_SLOW_S = 3.0
_COLLECTIVE_S = 15.0
_TEXT_CHARS_MAX = 300


def _test_product(device: torch.device, size: int) -> Part:
    """Multiply small integers, which is exact in any order, and compare with the host's arithmetic."""
    left, right = torch.randint(-8, 9, (2, size, size))
    left_float, right_float = left.to(device, torch.float32), right.to(device, torch.float32)
    times_s = []
    for _ in range(_TIMINGS):
        began_s, count = time.perf_counter(), 0
        while not count or time.perf_counter() - began_s < _TIMING_S:
            product = left_float @ right_float
            _synchronize(device)
            count += 1
        times_s.append((time.perf_counter() - began_s) / count)
        if not is_product(left, right, product):
            return Part(WRONG, f"{device} computed a wrong matrix product")
        if sum(times_s) > _SLOW_S:
            break
    return Part(PASSED, took_s=min(times_s))


def _test_collectives(device: torch.device, count: int, join: Callable[[], None]) -> Part:
    """Sum numbers over all devices of the pair, and compare with the known sum."""
    join()
    rank, size = dist.get_rank(), dist.get_world_size()
    pattern = (torch.arange(count) % 251).float().to(device)
    times_s = []
    for _ in range(_TIMINGS):
        numbers = pattern + rank
        _synchronize(device)
        began_s = time.perf_counter()
        dist.all_reduce(numbers)
        _synchronize(device)
        times_s.append(time.perf_counter() - began_s)
        if not torch.equal(numbers, size * pattern + sum(range(size))):
            return Part(WRONG, f"an all-reduce gave {device} a wrong sum")
    dist.all_reduce(pattern[:1])  # nobody exits while a peer still needs its connection
    _synchronize(device)
    return Part(PASSED, took_s=min(times_s))


def _join(order: Run, listener: int, device: torch.device, devices: int, *, is_alone: bool) -> None:
    """Make the process group of this node's devices and the partner's."""
    assert order.partner is not None
    index = device.index or 0
    serves = order.hosts and index == 0
    store = dist.TCPStore(
        order.partner.host,
        order.partner.port,
        is_master=serves,
        timeout=timedelta(seconds=order.wait_s),
        wait_for_workers=False,
        master_listen_fd=listener if serves else None,
    )
    store.set("host" if order.hosts else "guest", str(devices))
    hosts, guests = int(store.get("host")), 0 if is_alone else int(store.get("guest"))
    rank = index if order.hosts else hosts + index
    # All are ready now, so that a broken link need not cost as long as an import of torch may.
    store.set(f"ready/{rank}", "")
    store.wait([f"ready/{other}" for other in range(hosts + guests)])
    store.set_timeout(timeout := timedelta(seconds=_COLLECTIVE_S))
    backend = dist.get_default_backend_for_device(device)
    dist.init_process_group(backend, store=store, rank=rank, world_size=hosts + guests, timeout=timeout)


def _synchronize(device: torch.device) -> None:
    if device.type != "cpu":
        torch.accelerator.synchronize(device)


def _report(name: str, device: torch.device, work: Callable[[], Part]) -> None:
    try:
        part = work()
    except torch.OutOfMemoryError:
        part = Part(SKIPPED, f"{device} has no memory left for the test")
    except Exception as error:
        said = next(iter(str(error).splitlines()), type(error).__name__)[:_TEXT_CHARS_MAX]
        part = Part(SKIPPED if "out of memory" in said else ERROR, f"{device}: {said}")
    _print(name, part)


def _print(name: str, part: Part) -> None:
    os.write(1, msgspec.json.encode((name, part)) + b"\n")


def _test_device(order: Run, listener: int, device: torch.device, devices: int, *, is_alone: bool) -> None:
    size, count = _CPU_SIZES if device.type == "cpu" else _GPU_SIZES

    def product() -> Part:
        if device.type != "cpu":
            torch.accelerator.set_device_index(device.index)
        return _test_product(device, size)

    _report("product", device, product)
    join = partial(_join, order, listener, device, devices, is_alone=is_alone)
    _report("collectives", device, partial(_test_collectives, device, count, join))


def main(order: Run, listener: int) -> None:
    """Fork before any device is used: a driver's context does not survive a fork."""
    torch.set_num_threads(1)
    kind = torch.accelerator.current_accelerator()
    count = torch.accelerator.device_count() if kind else 0
    devices = [torch.device(kind.type, index) for index in range(count)] if kind else []
    if order.gpus and len(devices) < len(order.gpus):
        # A build of torch without an accelerator says nothing about the node.
        part = Part(ERROR if kind else SKIPPED, f"torch sees {len(devices)} of {len(order.gpus)} GPUs")
        _print("product", part)
        return
    devices = devices or [torch.device("cpu")]
    for device in devices:
        _print("device", Part(PASSED, device.type))
    is_alone = order.partner is None
    if is_alone:
        own = socket.create_server(("127.0.0.1", 0))
        order = msgspec.structs.replace(order, partner=Rendezvous(*own.getsockname()), hosts=True)
        listener = own.detach()
    parent = os.getpid()
    for device in devices:
        if os.fork() == 0:
            die_with(parent)
            _test_device(order, listener, device, len(devices), is_alone=is_alone)
            os._exit(0)
    for _ in devices:
        os.wait()


if __name__ == "__main__":
    main(msgspec.json.decode(sys.argv[1], type=Run), int(sys.argv[2]))
