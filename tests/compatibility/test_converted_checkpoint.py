"""A checkpoint that was made from split snapshots still adds up. The fixture is stored decrypted."""

from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from safetensors.torch import load_file

from gridagent import wire
from gridagent.train.checkpoint.export import write

STORED = Path(__file__).parent / "converted_checkpoint"


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
def test_an_export_has_the_tensors_that_each_rank_stores_for_the_other(tmp_path):
    files = sorted(STORED.glob("*.json"))
    manifests = [msgspec.json.decode(file.read_bytes(), type=wire.Manifest) for file in files]
    assert [[item.name for item in one.items if item.sharers] for one in manifests] == [["net/a"], ["net/b"]]
    chunks = [file.with_suffix(".chunk").read_bytes() for file in files]
    write(SimpleNamespace(manifests=manifests, chunk=lambda rank, _: chunks[rank]), tmp_path, "safetensors")
    found = {name: tensor.tolist() for name, tensor in load_file(tmp_path / "model.safetensors").items()}
    assert found == {"a": [0, 1, 2, 3, 4, 5], "b": [1, 1, 1, 1]}
