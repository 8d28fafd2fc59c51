"""Short programs on GPUs, which assert for themselves. argv: the name of one.

The first ones use torch alone, and hold the simulation to what CUDA and NCCL do.
"""

import contextlib
import faulthandler
import os
import subprocess
import sys
import time
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch.multiprocessing.reductions import StorageWeakRef

RANK = int(os.environ["RANK"])
KIND, gpu = torch.accelerator.current_accelerator().type, torch.get_device_module()
DEVICE = torch.device(KIND, RANK)
gpu.set_device(DEVICE)
#: Half a second or so.
CYCLES = 500_000_000


def ones(count=1):
    return torch.ones(count, device=DEVICE)


def nccl_of(group=None):
    return (group or dist.group.WORLD)._get_backend(DEVICE)


def devices():
    with pytest.raises(RuntimeError, match="same device"):
        ones() + torch.ones(1)
    with pytest.raises(RuntimeError, match="same device"):
        torch.equal(ones(), torch.ones(1, device=f"{KIND}:1"))
    assert (ones() + torch.tensor(2.0)).item() == 3
    with pytest.raises(RuntimeError, match="invalid device ordinal"):
        gpu.set_device(gpu.device_count())


def assumption():
    from gridagent.train.rehearsal import assumptions

    assumptions.main(os.environ["NAME"])


def _outlive_rank_1(backend="nccl", timeout_s=600):
    dist.init_process_group(backend)
    dist.all_reduce(value := ones())
    gpu.synchronize()
    if RANK == 1:
        os._exit(0)
    dist.group.WORLD.set_timeout(timedelta(seconds=timeout_s))
    dist.all_reduce(value)
    return value


def watchdog():
    _outlive_rank_1(timeout_s=0.2).item()


# With gridagent's process groups.


def _registry():
    from gridagent.train import CONTEXT
    from gridagent.train.collectives import backend

    backend.take_over()
    return CONTEXT.registry


def _is_connected(group=None):
    from gridagent.train.rehearsal.assumptions import is_connected

    return is_connected(nccl_of(group))


def _next_generation():
    store = dist.PrefixStore("next", dist.distributed_c10d._get_default_store())
    _registry().switch(_registry().build(store, timedelta(seconds=60)), store)


def _sum_over(group, value):
    dist.all_reduce(value, group=group)
    return value.item()


def split_groups():
    """Four ranks. Both rows give their halves the same name."""
    from torch.distributed.device_mesh import init_device_mesh

    registry = _registry()
    dist.init_process_group("nccl", device_id=DEVICE)
    assert dist.group.WORLD.bound_device_id == DEVICE
    mesh = init_device_mesh(KIND, (2, 2))
    row, column = mesh.get_group(1), mesh.get_group(0)
    halves = dist.split_group(row, [[0, 1]])
    some = dist.split_group(split_ranks=[[1, 2]])
    dist.new_group([0, 3])
    assert (some in registry.groups(), registry.foreign_group()) == (RANK in (1, 2), "")
    assert _is_connected(row)
    for generation in range(2):
        if generation:
            _next_generation()
        sums = [_sum_over(group, ones() * RANK) for group in (row, column, halves)]
        assert sums == [[1, 2, 1], [1, 4, 1], [5, 2, 5], [5, 4, 5]][RANK]
    assert KIND != "sim" or gpu.native.nocolor_splits() == 0
    dist.barrier()


def gloo_on_demand():
    from gridagent.train.collectives import sockets

    _registry()
    dist.init_process_group("nccl")
    group, mixed = dist.new_group(), dist.new_group(backend=f"cpu:gloo,{KIND}:nccl")
    assert _sum_over(group, ones()) == 2
    dist.all_gather_object(ranks := [None, None], RANK, group=group)
    assert ranks == [0, 1]
    assert [len(sockets.of_group(one.inner)) for one in (dist.group.WORLD, group, mixed)] == [1, 0, 1]
    dist.barrier(group)
    assert (_sum_over(group, torch.ones(1)), len(sockets.of_group(group.inner))) == (2, 1)
    assert "NCCL_RUNTIME_CONNECT" not in os.environ
    dist.barrier()


def warming():
    """Only rank 0 knows the job's sizes, as if rank 1 were a spare."""
    from gridagent.train.collectives import message_sizes, nccl
    from gridagent.train.common import device

    _registry()
    device.bind(DEVICE)
    dist.init_process_group("nccl")
    dist.all_reduce(ones(256))
    dist.all_reduce(ones(300))
    dist.broadcast(ones(16), 0)
    dist.all_gather_single(ones(2048), ones(1024))
    dist.reduce_scatter_single(ones(32), ones(64))
    if RANK == 1:
        message_sizes._seen.clear()
    gpu.synchronize()
    _next_generation()
    with torch.profiler.profile(record_shapes=True) as profile:
        nccl.prove(dist.group.WORLD.inner)
    ran = [
        (event.name, event.input_shapes[0]) for event in profile.events() if event.name.startswith("c10d::")
    ]
    assert [name for name, _ in ran[2:]] == [
        f"c10d::{name}_" for name in ("allreduce", "_allgather_base", "_reduce_scatter_base", "broadcast")
    ]
    assert [shape for _, shape in ran[3:5]] == [[2048], [32]]
    dist.barrier()


def device_of_an_older_torch():
    """Before 2.9 the device's own module serves."""
    from gridagent.train.common import device

    del torch.accelerator.memory_reserved
    device.bind(DEVICE)
    assert (device.accelerator_type(), device.count(), device.current_index()) == (
        KIND,
        gpu.device_count(),
        0,
    )
    gpu._sleep(CYCLES)
    value, main = ones() * 3, gpu.current_stream()
    with device.after(device.record_event()):
        assert gpu.current_stream() != main
        assert value.item() == 3
    assert device.on_host(device.prefetched(value)).item() == 3


def watchdog_without_attempts():
    _registry()
    watchdog()


def options_last():
    registry = _registry()
    dist.init_process_group("grid", device_id=DEVICE)
    assert (dist.get_backend(), dist.group.WORLD.timeout) == ("nccl", timedelta(minutes=10))
    assert _is_connected()
    group = dist.new_group([0, 1], pg_options=dist.ProcessGroupNCCL.Options(is_high_priority_stream=True))
    store = dist.distributed_c10d._get_default_store()
    registry.switch(registry.build(dist.PrefixStore("next", store), timedelta(seconds=60)), store)
    options = nccl_of(group).options
    assert options.is_high_priority_stream
    assert (options.group_name, options.global_ranks_in_group) == (group.group_name, [0, 1])
    assert os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] == "1", "the job's own setting is put back"
    dist.all_reduce(ones())
    gpu._sleep(CYCLES)
    dist.barrier(device_ids=[RANK])
    assert gpu.current_stream().query(), "as with NCCL, a barrier waits for the stream"


def _shared_store():
    """Return a store that outlives any rank, once all are there."""
    store = dist.FileStore(os.environ["STORE"])
    store.set(f"here-{RANK}", "")
    store.wait([f"here-{rank}" for rank in range(3)])
    return {"store": store, "rank": RANK, "world_size": 3}


def _lazily():
    """Return options with which a rank does not wait for members that have given up."""
    options = dist.ProcessGroupNCCL.Options()
    if hasattr(options, "lazy_init"):
        options.lazy_init = True
    return options


def ranks_without_gridagent():
    from gridagent.train.collectives import roll_call

    roll_call.PATIENCE_S = float("inf")
    if RANK == 1:
        _registry()
    dist.init_process_group(os.environ["BACKEND"], pg_options=_lazily(), **_shared_store())
    if dist.get_backend() == "gloo":
        dist.all_reduce(torch.ones(1))  # nobody leaves while others connect
        dist.new_group([1, 2], backend="nccl", pg_options=_lazily())


def rank_that_never_imports_gridagent():
    job = _shared_store()
    if RANK == 0:
        _registry()
    dist.init_process_group("nccl", timeout=timedelta(seconds=0.2), pg_options=_lazily(), **job)


def late_ranks():
    """The others come once rank 0 has warned."""
    from gridagent.train.collectives import roll_call

    _registry()
    job = _shared_store()
    if RANK == 0:
        roll_call.PATIENCE_S = 0.0
    while RANK and "waiting up to" not in Path(os.environ["STORE"]).with_name("0.log").read_text():
        time.sleep(0.02)
    dist.init_process_group("nccl", **job)
    dist.all_reduce(value := ones())
    assert value.item() == 3
    dist.barrier()


def batched_sends_over_gloo():
    """gloo cannot coalesce, so each operation must have its own work."""
    _registry()
    dist.init_process_group(os.environ["BACKEND"])

    def exchange(sent):
        got = torch.zeros_like(sent)
        operations = [dist.P2POp(dist.isend, sent, 1 - RANK), dist.P2POp(dist.irecv, got, 1 - RANK)]
        gpu.synchronize()
        assert [work.wait() for work in dist.batch_isend_irecv(operations)] == [True, True]
        assert got.tolist() == [2 - RANK] * 4

    exchange(torch.ones(4) + RANK)
    if KIND == "sim" and not dist.group.WORLD.has_nccl:  # gloo cannot send from a real GPU's memory
        inner = dist.group.WORLD.inner  # torch lists gloo for CUDA, but not for the simulation
        inner._register_backend(torch.device(KIND), inner.GLOO, inner._get_backend(torch.device("cpu")))
        exchange(ones(4) + RANK)
    dist.barrier()


def _armed():
    """Rank 1 dies; rank 0 is in an attempt."""
    failures = _registry().tolerate_failures()
    dist.init_process_group("nccl")
    for group in (None, dist.new_group()):
        dist.all_reduce(ones(), group=group)
    dist.barrier()
    if RANK == 1:
        os._exit(0)
    failures.armed, failures.grace_s = True, 0.0
    return failures


def death_during_a_read():
    failures = _armed()
    dist.all_reduce(value := ones())
    value.item()
    assert failures.failure
    assert failures.wait_until_dropped(60)
    if KIND == "sim":
        assert gpu.native.live_communicators() == 0


def mismatch():
    """Each rank waits for its device, in a group in which the other has called nothing."""
    from gridagent.train.collectives.mismatch import MismatchWatch

    def found(text):
        print(text, flush=True)
        os._exit(0)

    faulthandler.dump_traceback_later(40, exit=True)
    registry = _registry()
    dist.init_process_group("nccl")
    groups = None, dist.new_group()
    for group in groups:
        dist.all_reduce(value := ones(), group=group)
    MismatchWatch(registry, lambda: (1, 7, False), found)
    dist.all_reduce(value, group=groups[RANK])
    value.item()
    time.sleep(60)  # the other rank has left


def recording_on_a_full_gpu():
    from gridagent.train.common import device
    from gridagent.train.proof.recorder import Recorder

    device.bind(DEVICE)
    result = torch.empty(100 << 20, dtype=torch.uint8, device=DEVICE)
    activations_bytes = device.free_bytes() - (50 << 20)
    torch.empty(activations_bytes, dtype=torch.uint8, device=DEVICE)
    recorder = Recorder(None, None, 2, ())
    recorder.record(SimpleNamespace(group_name="0"), "recv", ([result],))()
    assert not recorder.is_recording
    torch.empty(activations_bytes, dtype=torch.uint8, device=DEVICE)


def variable_on_a_full_gpu():
    from gridagent.train.common import device
    from gridagent.train.variables import arrays

    device.bind(DEVICE)
    queue = torch.zeros(device.free_bytes() // 6, device=DEVICE)
    (values := torch.zeros(queue.shape))[-1] = -0.0
    arrays.fill(queue, arrays.layout_of(queue, queue), values)
    assert queue[-1].cpu().signbit()


def death_with_kernels_of_two_groups():
    failures = _armed()
    works = [dist.all_reduce(ones(), group=group, async_op=True) for group in _registry().groups()]
    [work.wait() for work in works]
    ones().item()
    assert failures.wait_until_dropped(60)


def collective_after_an_error_of_nccl():
    """torch's watchdog has seen the death first."""
    _registry()
    _outlive_rank_1()
    while nccl_of().get_error().name == "SUCCESS":
        time.sleep(0.01)
    began_s = time.monotonic()
    with contextlib.suppress(dist.DistError):  # as the rewritten backend does, though with a plain error
        dist.all_reduce(ones())
    assert time.monotonic() - began_s < 30
    nccl_of().abort()


def buffers_of_an_attempt():
    """As FSDP2 does, the host runs ahead of the device and drops each layer."""
    failures = _registry().tolerate_failures()
    dist.init_process_group("nccl")
    dist.all_reduce(ones())
    failures.armed, failures.grace_s, layers = True, 0.0, []
    gpu._sleep(CYCLES)
    for _ in range(12):
        dist.all_gather_single(layer := ones(2 << 10), ones(1 << 10))
        layers.append(StorageWeakRef(layer.untyped_storage()))
    assert [ref.expired() for ref in layers] == [True] * 11 + [False]
    dist.barrier()


def room_for_a_communicator():
    """The cache holds what was freed, and training's peak is small."""
    from gridagent.train.collectives import nccl
    from gridagent.train.common import device

    device.bind(DEVICE)
    torch.empty(device.free_bytes() - (64 << 20), dtype=torch.uint8, device=DEVICE)
    assert "training leaves 64 MiB" in nccl.make_room(1), "emptying it would only starve training"
    torch.accelerator.reset_peak_memory_stats()
    assert nccl.make_room(1) == ""
    dist.init_process_group("nccl")
    dist.all_reduce(ones())


def connection_beside_training():
    from gridagent.train.collectives import nccl
    from gridagent.train.common import device

    _registry()
    device.bind(DEVICE)
    dist.init_process_group("nccl")
    _next_generation()
    assert not _is_connected()
    nccl.connect(dist.group.WORLD.inner, eager=False)
    assert _is_connected()
    assert KIND != "sim" or gpu.native.launched_collectives() == 0
    dist.barrier()


def allocator_of_a_spare():
    from gridagent.train.common import allocator

    ones()
    allocator.follow_environment()
    os.environ["PYTORCH_CUDA_ALLOC_CONF"] = "max_split_size_mb:64"
    assert (torch._C._accelerator_getAllocatorSettings(), allocator.unverified()) == (
        "max_split_size_mb:64",
        [],
    )
    os.environ["PYTORCH_ALLOC_CONF"] = "backend:cudaMallocAsync"
    assert "Park the spare with the job's value" in allocator.unverified()[0]


def functional_collectives():
    _registry()
    dist.init_process_group(os.environ["BACKEND"])
    where = DEVICE if os.environ["BACKEND"] == "nccl" else "cpu"
    ops, name = torch.ops._c10d_functional, dist.group.WORLD.group_name
    own, both, got = (torch.full((size,), float(RANK), device=where) for size in (1, 2, 1))
    ops.wait_tensor(ops.all_gather_into_tensor_out(own, 2, name, out=both))
    results = ops.batch_p2p_ops(["isend", "irecv"], [1 - RANK] * 2, [0, 0], [own, got], name)
    assert (both.tolist(), [ops.wait_tensor(one).tolist() for one in results]) == ([0, 1], [[], [1 - RANK]])
    dist.barrier()


def algorithms_of_a_later_generation():
    def algorithms():
        return subprocess.check_output(["sh", "-c", "echo $NCCL_ALGO"], text=True).strip()

    os.environ.pop("NCCL_ALGO", None)
    registry = _registry()
    dist.init_process_group("nccl")
    torch.use_deterministic_algorithms(True)  # as Trainer does, after its group
    store = dist.PrefixStore("next", dist.distributed_c10d._get_default_store())
    registry.switch(registry.build(store, timedelta(seconds=60)), store)
    assert algorithms() == ""
    dist.new_group()
    assert algorithms() == "^NVLS", "as without gridagent"
    dist.barrier()


def death_after_the_vote():
    from gridagent.train import StepAborted

    failures = _armed()
    failures.grace_s = 60.0
    with pytest.raises(StepAborted):
        dist.all_reduce(ones())
    assert failures.got_placeholder


def death_outside_of_an_attempt():
    failures = _armed()
    failures.armed = False
    dist.all_reduce(value := ones())
    failures.fail("a peer is gone")
    print("read", value.item())


def hook_of_a_failed_step():
    failures = _armed()
    failures.fail("a peer is gone")
    leaf = ones().requires_grad_()
    leaf.register_hook(lambda gradient: dist.all_reduce(gradient))
    (leaf * 2).sum().backward()  # no StepAborted: in DDP it would pass through the reducer
    assert failures.got_placeholder


def late_optimizer_state():
    """State of a parameter that got no gradient in a spare's warm-up arrives in host memory."""
    from gridagent.train.common import device
    from gridagent.train.rank.inventory import RankState, StateEntry, digests

    device.bind(DEVICE)
    source, target = (
        RankState({"model": model, "optimizer": torch.optim.AdamW(model.parameters())})
        for model in (torch.nn.Linear(2, 2, device=DEVICE) for _ in range(2))
    )

    def step(state):
        state.modules["model"](ones(2)).sum().backward()
        state.optimizers["optimizer"].step()
        state.optimizers["optimizer"].zero_grad()
        return digests(state.inventory())["optimizer"]

    step(source)
    on_host = {
        e.name: StateEntry(
            e.name, e.category, e.data.to("cpu", copy=True) if torch.is_tensor(e.data) else e.data
        )
        for e in source.inventory()
    }
    target.apply(on_host)
    assert step(source) == step(target)
    assert all(slots["step"].is_cpu for slots in target.optimizers["optimizer"].state.values())


def transport():
    import transport_cases

    transport_cases.run(DEVICE)


def staging_waits_for_the_step():
    """The script trains on a stream of its own, and its last step is still queued."""
    from gridagent.train.checkpoint.shards import Placement
    from gridagent.train.checkpoint.staging import Stager, StagingBuffer
    from gridagent.train.common import device
    from gridagent.train.rank.inventory import RankState

    device.bind(DEVICE)
    model = torch.nn.Linear(2, 2, device=DEVICE)
    optimizer = torch.optim.SGD(model.parameters(), momentum=0.9)
    moment = optimizer.state[model.weight]["momentum_buffer"] = ones(3 << 20)
    state = RankState({"model": model, "optimizer": optimizer})
    entries = [entry for entry in state.inventory() if "momentum_buffer" in entry.name]
    stager = Stager(entries, Placement(state, 0, 1), overlap=True)
    stager.buffer = StagingBuffer(stager.size_bytes)
    gpu.synchronize()
    with torch.Stream():
        gpu._sleep(CYCLES)
        torch.arange(len(moment), out=moment)
        (piece,) = stager.stage({}).result().values()
    assert torch.equal(piece.tensor, torch.arange(len(moment), dtype=moment.dtype))


def prefetched_variable():
    """A variable is saved with what a stream of the script has yet to write, even if that stream is new."""
    from gridagent.train.common import device
    from gridagent.train.variables.kinds import Registered
    from gridagent.train.variables.variables import Variables

    device.bind(DEVICE)
    variables = Variables(Registered)
    prefetcher = variables.roots["prefetcher"] = SimpleNamespace(labels=ones(), stream=torch.Stream())
    variables.step_ended()
    for value, stream in ((2, prefetcher.stream), (3, torch.Stream())):
        prefetcher.labels, prefetcher.stream = ones(), stream
        gpu.synchronize()
        with stream:
            gpu._sleep(CYCLES // 2)
            prefetcher.labels.fill_(value)
        snapshot = variables.capture()
        gpu.synchronize()
        prefetcher.labels.zero_()
        variables.restore(snapshot)
        assert prefetcher.labels.item() == value


def side_streams():
    """A late write of another stream is in what is read, and does not land on what is restored."""
    from gridagent.train.common import device
    from gridagent.train.rank.inventory import RankState

    device.bind(DEVICE)
    ema = torch.nn.Module()
    ema.register_buffer("mean", ones())
    state = RankState({"ema": ema})

    def write_late(value):
        with torch.Stream():
            gpu._sleep(CYCLES // 2)
            ema.mean.fill_(value)

    write_late(2)
    assert state.inventory()[0].data.item() == 2
    write_late(4)
    state.poison()
    gpu.synchronize()
    assert ema.mean.isnan().item()


def what_cannot_move():
    from gridagent.train import Session
    from gridagent.train.rank import numerics

    dist.init_process_group("grid")
    model = torch.nn.Sequential(*(torch.nn.Linear(2, 2, device=f"{KIND}:{index}") for index in range(2)))
    session = Session(model=model, optimizer=torch.optim.SGD(model.parameters()))
    gpu.is_current_stream_capturing = lambda: True  # the simulation has no graphs
    dist.all_reduce(ones())
    torch.backends.cudnn.benchmark = True
    report = session.report()
    two_gpus, graph = (blocker.text for blocker in report.blockers if blocker.fatal)
    assert (f"{KIND}:1" in two_gpus, "CUDA graph" in graph) == (True, True)
    assert "cudnn.benchmark" in report.unverified[0]
    model.append(torch.nn.LSTM(2, 2, num_layers=2, dropout=0.1))
    assert "dropout" in numerics.unverified_numerics([model])[1]


globals()[sys.argv[1]]()
