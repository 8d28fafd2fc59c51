"""What checkpoints take from other packages, without torch: erasure codes, buckets, hashes, ciphers."""

import itertools
import random
import runpy
import urllib.request
from pathlib import Path

import pytest

import gridagent
from gridagent.node.checkpoint.keys import decrypt, encrypt
from gridagent.node.checkpoint.stores import Bucket
from gridagent.node.checkpoint.tiers import coder, split_for_tier
from gridagent.wire import Schedule
from support.services.s3 import moto


def test_any_k_fragments_restore_a_chunk() -> None:
    schedule, plain = Schedule(data=3, parity=2), random.Random(1).randbytes(100_001)
    fragments = split_for_tier(plain, "erasure", schedule)
    assert len(fragments) == 5
    for kept in itertools.combinations(fragments, 3):
        assert coder(schedule).decode(list(kept)) == plain


def test_a_chunk_is_encrypted_and_hashed_in_place() -> None:
    key = bytes(32)
    assert decrypt(key, encrypt(key, memoryview(b"abc"), "a", memoryview(bytearray(99))), "a") == b"abc"
    # Loaded by its path, because its package imports torch.
    hashes = runpy.run_path(str(Path(gridagent.__file__).parent / "train/state/hashes.py"))
    assert hashes["hash_of"](memoryview(b"abc"), "blake3").startswith("6437b3ac38465133")


def test_a_bucket_replaces_chunks_but_never_a_manifest(monkeypatch: pytest.MonkeyPatch) -> None:
    with moto() as (url, _):
        settings = {"ACCESS_KEY_ID": "a", "SECRET_ACCESS_KEY": "b", "REGION": "us-east-1", "ALLOW_HTTP": "1"}
        for name, value in {**settings, "ENDPOINT_URL": url}.items():
            monkeypatch.setenv(f"AWS_{name}", value)
        urllib.request.urlopen(urllib.request.Request(f"{url}/saved", method="PUT")).close()
        bucket = Bucket("s3://saved/fleet", 60.0)
        for content, path in itertools.product((b"first", b"second"), ("lm/a.chunk", "lm/a.manifest")):
            bucket.put(path, content)
        assert (bucket.get("lm/a.chunk"), bucket.get("lm/a.manifest")) == (b"second", b"first")
        bucket.remove(["lm/a.chunk"])
        assert list(bucket.listed("lm")) == ["lm/a.manifest"]
        with pytest.raises(FileNotFoundError):
            bucket.get("lm/a.chunk")
