"""How an export joins the ranks' parts, and what it refuses to guess."""

import itertools
import random
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from msgspec.structs import replace
from safetensors.torch import load_file
from torch import nn
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from gridagent import wire
from gridagent.node.checkpoint.rpc import CheckpointError
from gridagent.train.checkpoint.export import write
from gridagent.train.checkpoint.shards import Placement
from gridagent.train.rank.inventory import RankState, entry_bytes
from gridagent.train.state.hashes import hash_of

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
ORDER = wire.Checkpointing("ab" * 8, "default", "0" * 64, wire.Schedule())


def saved(*ranks: dict[str, Any], change: Any = lambda rank, item: item) -> Any:
    """Return the decrypted checkpoint of ranks with these objects."""
    manifests, contents = [], []
    for rank, state in enumerate(map(RankState, ranks)):
        items, content, placement = [], b"", Placement(state, rank, len(ranks))
        for entry in state.inventory():
            raw, item = bytes(entry_bytes(entry)), placement.place(entry)[0]
            items.append(change(rank, replace(item, at=len(content), digest=hash_of(raw, "sha256"))))
            content += raw
        chunk = wire.Chunk("transient", 0, len(content), hash_of(content, "sha256"))
        manifests.append(wire.Manifest(wire.Shard("lm", ORDER, 0, 7, rank, len(ranks), 0.0), items, [chunk]))
        contents.append(content)
    return SimpleNamespace(manifests=manifests, chunk=lambda rank, _: contents[rank])


def as_dcp(source: Any, folder: Path) -> tuple[Any, str]:
    notes = write(source, folder, "dcp").notes
    dcp_to_torch_save(folder, folder / "all.pt")
    return torch.load(folder / "all.pt", weights_only=False), " ".join(notes)


@pytest.mark.parametrize("seed", range(12))
def test_any_split_of_a_tensor_is_joined(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    whole = torch.arange(30).view(5, 6).to(rng.choice((torch.bfloat16, torch.float64, torch.float8_e4m3fn)))
    cuts = [itertools.pairwise(sorted([0, n, rng.randint(0, n)])) for n in whole.shape]
    boxes = list(itertools.product(*cuts))
    ranks = [{"net": nn.ParameterDict({"w": whole[a:b, c:d].contiguous()})} for (a, b), (c, d) in boxes]

    def place(rank: int, item: wire.Item) -> wire.Item:
        return replace(item, whole=[5, 6], offset=[at for at, _ in boxes[rank]]) if item.keys else item

    write(saved(*ranks, change=place), tmp_path, "safetensors")
    found = load_file(tmp_path / "model.safetensors")["w"]
    assert (found.dtype, found.tolist()) == (whole.dtype, whole.tolist())


def test_what_differs_between_ranks_stays_apart(tmp_path: Path) -> None:
    ranks = [{"model": nn.Linear(2, 2), "seen": {"n": n}, "best": {"loss": torch.ones(1)}} for n in (3, 4)]
    with pytest.raises(CheckpointError, match=r"model\.weight differs between ranks"):
        write(saved(*ranks), tmp_path, "safetensors")
    found, notes = as_dcp(saved(*ranks), tmp_path)
    assert (found.keys(), found["gridctl"]["step"]) == ({"best", "gridctl"}, 7)
    assert found["gridctl"]["ranks"]["1"]["seen"] == {"n": 4}
    assert torch.equal(found["gridctl"]["ranks"]["1"]["model"]["weight"], ranks[1]["model"].weight)
    assert "model differs" in notes


@pytest.mark.parametrize("named", [True, False])
def test_a_partitioned_optimizer_is_joined_only_by_names(tmp_path: Path, named: bool) -> None:
    model = nn.Linear(2, 3)
    model(torch.ones(2)).sum().backward()
    ranks = [{"model": model, "adam": torch.optim.Adam([p])} for p in model.parameters()]
    for rank in ranks:
        rank["adam"].step()
    source = saved(*ranks, change=lambda _, item: item if named else replace(item, keys=None, groups=[]))
    found, notes = as_dcp(source, tmp_path)
    torch.testing.assert_close(found["model"], dict(model.state_dict()), rtol=0, atol=0)
    assert ("adam" in found, "no record of names" in notes) == (named, not named)
    if named:
        assert found["adam"]["param_groups"][0]["params"] == ["weight", "bias"]
        torch.testing.assert_close(found["adam"]["state"]["bias"], ranks[1]["adam"].state[model.bias])
