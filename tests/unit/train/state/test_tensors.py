"""Tensor subclasses move as their parts, and what has no readable memory is refused."""

import warnings

import pytest
import torch
import torch.distributed as dist
from torch import nn

from gridagent.train.checkpoint.shards import Placement
from gridagent.train.checkpoint.staging import Stager, StagingBuffer
from gridagent.train.rank.inventory import RankState, StateError, digests, local
from gridagent.train.rank.small_state import SmallState
from gridagent.train.state.packing import PackError, memory_of, pack, put_back, unpack
from gridagent.train.state.tensors import parts
from gridagent.train.transport import partial
from gridagent.train.transport.host_copy import HostCopy, on_host
from support.jobs.quantised import Format, Model, Momentum, Opaque, Quantised
from support.samples.transfers import move


def train(state, steps):
    model, optimizer = state.modules["model"], state.optimizers["opt"]
    losses = []
    for step in range(steps):
        loss = model(torch.randn(4, 8, generator=torch.Generator().manual_seed(step))).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())
    return losses


def rank(seed, steps, **options):
    torch.manual_seed(seed)
    model = Model()
    own = {"average": Quantised.of(torch.randn(8))}
    state = RankState({"model": model, "opt": Momentum(model.parameters(), **options), "own": own})
    train(state, steps)
    return state


def copy_of(state):
    return {
        e.name: e
        for e in HostCopy(partial.live_inventory(state), on_host, "snapshots", overlaps=True).finish()
    }


def install(state, entries):
    partial.install(state, partial.copy_into_live(entries, partial.residents(state)), lambda: None)


@pytest.mark.parametrize("dtype", [torch.int8, torch.float8_e4m3fn])
@pytest.mark.parametrize("warm", [0, 2], ids=["cold", "warm"])
@pytest.mark.parametrize("way", ["swap", "copy"])
def test_a_new_process_continues_bit_for_bit(way, warm, dtype):
    target = rank(2, warm, dtype=dtype)
    average = target.trees["own"]["average"]
    target.poison()
    source = rank(1, 5, dtype=dtype)
    if way == "swap":
        sent, received = move(source, target)
        assert sent.digests == received.digests
    else:
        install(target, copy_of(source))
    assert target.trees["own"]["average"] is average
    assert torch.equal(average.load(), source.trees["own"]["average"].load())
    assert train(target, 3) == train(source, 3)
    assert digests(target.inventory()) == digests(source.inventory())


def test_every_part_is_digested_and_staged():
    state = rank(1, 2)
    before = digests(state.inventory())
    state.modules["model"].frozen.scale.mul_(2)
    state.modules["model"].mean.codes[0] += 1
    (momentum, _) = [slots["momentum"] for slots in state.optimizers["opt"].state.values()]
    momentum.scale.mul_(2)
    after = digests(state.inventory())
    assert {name for name in before if before[name] != after[name]} == {"parameters", "buffers", "optimizer"}
    stager = Stager(state.inventory(), Placement(state, 0, 1), overlap=True)
    stager.buffer = StagingBuffer(stager.size_bytes)
    pieces = stager.stage({}).result()
    assert torch.equal(pieces["opt/1/momentum@codes"].tensor, momentum.codes)


def test_the_parts_of_the_small_state_are_restored():
    state = rank(1, 2)
    before, saved = digests(state.inventory()), SmallState(state)
    state.modules["model"](torch.ones(4, 8)).sum().backward()
    state.trees["own"]["average"].store(torch.ones(8))
    assert digests(state.inventory()) != before
    saved.restore()
    assert digests(state.inventory()) == before


def test_a_wrapper_in_a_wrapper_is_rebuilt_or_filled():
    def nested(values):
        return Quantised(values.to(torch.int8), Quantised.of(values[:2]), Format(7))

    sent, tensors = nested(torch.arange(1.0, 5.0)), []
    assert list(parts(sent, "w")) == ["w@codes", "w@scale@codes", "w@scale@scale"]
    data = pack({"w": sent}, tensors)
    own = {"w": (kept := nested(torch.zeros(4)))}
    put_back(data, tensors, own, "own", fill=True)
    assert own["w"] is kept
    for made in (kept, unpack(data, [tensor.clone() for tensor in tensors])["w"]):
        assert (type(made.scale), made.form) == (Quantised, Format(7))
        assert all(map(torch.equal, parts(made).values(), tensors))
    with pytest.raises(PackError, match="has not imported that class"):
        unpack(data.replace(b"Quantised", b"Quantisid"), tensors)


def test_a_part_like_the_wrapper_has_its_name():
    assert list(parts(Quantised(torch.ones(4), torch.ones(1)), "w")) == ["w", "w@scale"]


def test_sharded_optimizer_state_is_made_in_a_new_process():
    from torch.distributed.tensor import DTensor, Shard, init_device_mesh

    def sharded(tensor):
        return DTensor.from_local(tensor, mesh, [Shard(0)], run_check=False)

    def state_of(model):
        model.weight = nn.Parameter(sharded(torch.randn(4, 4)))
        return RankState({"model": model, "opt": Momentum(model.parameters())})

    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        mesh = init_device_mesh("cpu", (1,))
        source, target = state_of(nn.Module()), state_of(nn.Module())
        momentum = Quantised.of(torch.randn(4, 4))
        source.optimizers["opt"].state[source.modules["model"].weight]["momentum"] = sharded(momentum)
        install(target, copy_of(source))
        made = target.optimizers["opt"].state[target.modules["model"].weight]["momentum"]
        assert made.placements == (Shard(0),)
        assert torch.equal(made._local_tensor.load(), momentum.load())
    finally:
        dist.destroy_process_group()


def freed():
    tensor = torch.ones(4096)
    tensor.untyped_storage().resize_(0)
    return tensor


UNREADABLE = {
    "opaque": lambda: Opaque.of(torch.ones(4)),
    "opaque part": lambda: Quantised(torch.ones(4), Opaque.of(torch.ones(1))),
    "sparse": lambda: torch.eye(4).to_sparse(),
    "csr": lambda: torch.eye(4).to_sparse_csr(),
    "meta": lambda: torch.ones(4, device="meta"),
    "nested": lambda: torch.nested.nested_tensor([torch.ones(2), torch.ones(3)]),
    "jagged": lambda: torch.nested.nested_tensor([torch.ones(2), torch.ones(3)], layout=torch.jagged),
    "mkldnn": lambda: torch.ones(4).to_mkldnn(),
    "quantized": lambda: torch.quantize_per_tensor(torch.ones(4), 0.1, 0, torch.qint8),
    "lazy": nn.UninitializedBuffer,
    "freed": freed,
}


@pytest.mark.parametrize("kind", UNREADABLE)
@pytest.mark.parametrize("place", ["buffer", "optimizer"])
def test_a_tensor_without_readable_memory_is_refused(place, kind):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        tensor = UNREADABLE[kind]()
    state = rank(1, 1)
    model = state.modules["model"]
    if place == "buffer":
        model.register_buffer("odd", tensor)
    else:
        state.optimizers["opt"].state[model.layer.bias]["odd"] = tensor
    with pytest.raises(StateError, match=r"/odd\S* is a .*cannot be moved"):
        state.inventory()
    for read in (local, memory_of):
        with pytest.raises(StateError):
            read(tensor)
    SmallState(state).restore()  # the steps go on


def test_bytes_are_never_read_from_a_wrapper_or_beyond_a_storage():
    for tensor in (Quantised.of(torch.ones(4)), torch.ones(1).expand(1 << 24)):
        with pytest.raises(StateError, match="cannot be read as bytes"):
            memory_of(tensor)


def test_a_subclass_with_memory_of_its_own_is_read_like_a_plain_tensor():
    class Tagged(torch.Tensor):
        pass

    assert bytes(memory_of(local(torch.ones(2, dtype=torch.uint8).as_subclass(Tagged)))) == b"\1\1"


@pytest.mark.matrix
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("name", ["AdamW8bit", "AdamW4bit", "AdamWFp8", "int8 weights", "float8 weights"])
def test_the_state_of_torchao_moves(name):
    optim = pytest.importorskip("torchao.optim", reason="run it alone, with PYTHONPATH=.venv/torchao")
    from torchao import quantization
    from torchao.float8 import Float8LinearConfig, convert_to_float8_training

    def made(seed):
        torch.manual_seed(seed)
        model = nn.Sequential(nn.Linear(64, 64, bias=False), nn.Linear(64, 64, bias=False))
        if name == "int8 weights":
            quantization.quantize_(model[0].requires_grad_(False), quantization.Int8WeightOnlyConfig())
        elif name == "float8 weights":
            config = Float8LinearConfig(enable_fsdp_float8_all_gather=True, emulate=True)
            convert_to_float8_training(model, config=config)
        optimizer = getattr(optim, name, torch.optim.AdamW)(model[1].parameters())
        return RankState({"model": model, "opt": optimizer})

    def step(state):
        loss = state.modules["model"](torch.ones(16, 64).tril()).square().mean()
        loss.backward()
        state.optimizers["opt"].step()
        state.modules["model"].zero_grad()
        return loss.item()

    target, source = made(2), made(1)
    with torch.compiler.set_stance("force_eager"):
        step(source)
        sent, received = move(source, target)
        assert sent.digests == received.digests
        assert [step(target) for _ in range(3)] == [step(source) for _ in range(3)]
    assert digests(target.inventory()) == digests(source.inventory())
