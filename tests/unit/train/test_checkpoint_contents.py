"""What reaches the store: frozen weights once, and nothing that has diverged or reads back wrong."""

import random
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from gridagent.node.checkpoint import stores
from gridagent.node.checkpoint.rpc import CheckpointError
from gridagent.node.checkpoint.writer import Writer
from gridagent.train.checkpoint.finite import DivergedError
from gridagent.train.checkpoint.frozen import ChangedError
from gridagent.wire.checkpoint import FROZEN_KEY
from support.fleets.checkpoint_node import Site, site_at


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with site_at(tmp_path / "site") as site:
        yield site


def assert_exports(site: Site, model: nn.Module, folder: Path) -> None:
    site.export(folder)
    found = load_file(folder / "model.safetensors")
    torch.testing.assert_close(found, dict(model.state_dict()), rtol=0, atol=0, equal_nan=True)


def half_frozen() -> nn.Module:
    model = nn.Sequential(nn.Linear(300, 300), nn.Linear(300, 2))
    model[0].requires_grad_(False)
    return model


@pytest.mark.parametrize("seed", range(6))
def test_any_history_of_writes_and_processes_exports_exactly_and_leaves_no_garbage(
    site, tmp_path, seed
) -> None:
    rng = random.Random(seed)
    sizes = [rng.choice((0, 1, 33, 5000, 70_000)) for _ in range(12)] + [2_200_000] * (seed == 0)
    dtypes = [rng.choice((torch.float32, torch.bfloat16, torch.float64)) for _ in sizes]
    model = nn.ParameterList(
        nn.Parameter(torch.rand(size).to(dtype), rng.random() < 0.3)
        for size, dtype in zip(sizes, dtypes, strict=True)
    )
    process = site.process(model=model)
    for step in range(8):
        match rng.choice(("write", "hidden write", "thaw", "replace", "nothing")), rng.choice(model):
            case "write", parameter:
                parameter.detach().add_(1)
            case "hidden write", parameter:
                parameter.data.add_(1)
            case "thaw", parameter:
                parameter.requires_grad_(not parameter.requires_grad)
            case "replace", _:
                process = site.process(model=model)
        process.save()
        site.drop(site.checkpoints()[:-1])
        assert_exports(site, model, tmp_path / str(step))
    (last,) = site.checkpoints()
    assert sum(path.stat().st_size - 28 for path in site.chunks()) <= sum(last.bytes.values())


def test_frozen_weights_are_written_once_whoever_saves(site) -> None:
    model = half_frozen()
    for _ in range(2):
        process = site.process(model=model)
        for _ in range(2):
            model[1].weight.data.add_(1)
            process.save()
    assert not process.stager.frozen.has_sent
    assert process.stager.size_bytes < 30_000
    trained_bytes = 4 * (600 + 2)
    written = [one.written_bytes["parameters"] for one in site.checkpoints()]
    assert written[0] > 4 * 300 * 301
    assert max(written[1:]) < trained_bytes + 128
    assert len(site.chunks(FROZEN_KEY)) == 2
    assert model[0].bias.detach().numpy().tobytes() not in b"".join(map(Path.read_bytes, site.chunks()))


@pytest.mark.parametrize("harm", [Path.unlink, lambda path: path.write_bytes(path.read_bytes()[::-1])])
def test_a_damaged_frozen_chunk_is_written_again(site, tmp_path, harm) -> None:
    process = site.process(model=(model := half_frozen()))
    process.save()
    harm(site.chunks(FROZEN_KEY)[0])
    process.save()
    assert_exports(site, model, tmp_path / "out")


def test_a_frozen_weight_that_changes_while_it_is_read_costs_one_checkpoint(site, tmp_path) -> None:
    process = site.process(model=(model := half_frozen()))
    writer = process.writer()
    model[0].weight.data.add_(1)
    with pytest.raises(ChangedError):
        writer.write_now()
    assert site.checkpoints() == []
    process.save()
    assert "model/0.weight" not in process.stager.frozen
    assert_exports(site, model, tmp_path / "out")


@pytest.mark.parametrize("which", ["frozen", "trained"])
def test_a_chunk_that_reads_back_wrong_fails_its_checkpoint(site, monkeypatch, which) -> None:
    write = stores._write

    def write_badly(path: Path, content: memoryview) -> None:
        is_hit = (path.parent.name == FROZEN_KEY) == (which == "frozen")
        write(path, memoryview(bytes(content)[::-1]) if is_hit else content)

    process = site.process(model=half_frozen())
    with monkeypatch.context() as patch:
        patch.setattr(stores, "_write", write_badly)
        with pytest.raises(CheckpointError, match="reads back damaged"):
            process.save()
    assert site.checkpoints() == site.chunks() == []
    process.save()
    assert [one.state for one in site.checkpoints()] == ["written"]


@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_last_upload_that_reads_back_wrong_loses_its_manifest(site, monkeypatch, is_damaged) -> None:
    put, hurry, is_hurried = stores.Bucket.put, Writer._hurry, threading.Event()

    def put_late(bucket, path, content) -> None:
        assert is_hurried.wait(60)
        is_hit = is_damaged and not path.endswith(".manifest")
        put(bucket, path, bytes(content)[::-1] if is_hit else content)
        stored.append(path)

    def note_hurry(writer) -> None:
        writer._is_last.set()
        is_hurried.set()
        hurry(writer)

    stored = []
    monkeypatch.setattr(stores.Bucket, "put", put_late)
    monkeypatch.setattr(Writer, "_hurry", note_hurry)
    writer = site.process(model=nn.Linear(30, 30)).writer(is_for_bucket=True)
    writer.start().result()
    assert stored[-1].endswith(".manifest")
    assert bool(list(site.bucket.rglob("*.manifest"))) != is_damaged
    assert ("is incomplete in object" in " ".join(writer.tier_errors)) == is_damaged


@pytest.mark.parametrize("seed", range(12))
def test_only_what_was_not_finite_from_the_start_may_be_so(site, seed) -> None:
    rng = random.Random(seed)
    dtype = rng.choice((torch.float32, torch.float16, torch.bfloat16, torch.complex64))
    values = {"mask": [0.0, -torch.inf], "unused": [torch.nan], "large": [6e4] * 99, "frozen": [1.0, 2.0]}
    model = nn.ParameterDict({name: torch.tensor(some).to(dtype) for name, some in values.items()})
    model["frozen"].requires_grad_(False)
    optimizer = torch.optim.SGD([model["large"]], momentum=0.9)
    optimizer.param_groups[0]["limit"] = torch.tensor(torch.inf)
    moment = optimizer.state[model["large"]]["momentum_buffer"] = torch.zeros_like(model["large"])
    process = site.process(model=model, optimizer=optimizer)
    process.save()
    tensor = rng.choice((model["mask"], model["large"], model["frozen"], moment))
    bad = torch.nan if tensor is model["mask"] else rng.choice((torch.nan, torch.inf, -torch.inf))
    tensor.data[rng.randrange(len(tensor))] = bad
    for _ in range(2):
        with pytest.raises(DivergedError):
            process.save()
    assert [one.step for one in site.checkpoints()] == [1]
