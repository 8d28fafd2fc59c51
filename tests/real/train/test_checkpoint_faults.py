"""Storage faults: a restore returns the exact bytes or refuses, and the previous checkpoint survives."""

import itertools
import os
import re
import resource
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from gridagent.node.checkpoint import manifest
from gridagent.node.checkpoint.rpc import CheckpointError, RpcConnection
from gridagent.train.checkpoint.frozen import FrozenWeights
from gridagent.train.state.packing import memory_of
from gridagent.wire import FURTHER_TIERS, Manifest
from gridagent.wire.checkpoint import FROZEN_KEY
from gridctl.errors import Refused
from gridctl.trust import Authority
from gridctl.trust.escrow import Escrow
from support.fleets import agents
from support.fleets.agents import wait_for
from support.fleets.checkpoint_fleet import (
    BUCKET,
    CheckpointFleet,
    Rank,
    checkpoint_fleet,
    connect_server,
    server_pid,
)
from support.marks import in_rotation
from support.services.s3 import ceph, moto

FURTHER = FURTHER_TIERS
#: (a file's content, another file's content) -> the damaged content, or None to delete the file.
HARMS = {
    "damaged": lambda own, _: own[:100] + bytes([own[100] ^ 1]) + own[101:],
    "lost": lambda *_: None,
    "truncated": lambda own, _: own[:-1],
    "empty": lambda *_: b"",
    "swapped": lambda _, other: other,
}
#: The real checkpoint server, killed before its N-th call that changes a disk.
DYING = """
import itertools, os, runpy, sys, threading
calls, fatal = itertools.count(), int(sys.argv.pop())
def watch(frame, event, called):
    if event == "c_call" and called in (os.write, os.fsync, os.replace, os.unlink) and next(calls) == fatal:
        os.kill(os.getpid(), 9)
threading.setprofile(watch)
runpy.run_module("gridagent.node.checkpoint", run_name="__main__")
"""


@pytest.fixture(scope="module", params=[moto, *in_rotation(ceph)])
def fleet(request: pytest.FixtureRequest) -> Iterator[CheckpointFleet]:
    with checkpoint_fleet(request.param) as made:
        yield made


@pytest.fixture
def rank(fleet: CheckpointFleet) -> Iterator[Rank]:
    made = Rank(fleet)
    yield made
    made.line.close()


def stored(rank: Rank, tier: str) -> dict[Any, bytes]:
    if tier != "object":
        return {path: path.read_bytes() for path in rank.fleet.files(rank.job, tier)}
    keys = [
        item["Key"]
        for item in rank.fleet.s3.list_objects_v2(Bucket=BUCKET, Prefix=f"a/{rank.job}/")["Contents"]
    ]
    return {key: rank.fleet.s3.get_object(Bucket=BUCKET, Key=key)["Body"].read() for key in keys}


def store(rank: Rank, file: Path | str, content: bytes | None) -> None:
    if isinstance(file, Path):
        file.unlink() if content is None else file.write_bytes(content)
    elif content is None:
        rank.fleet.s3.delete_object(Bucket=BUCKET, Key=file)
    else:
        rank.fleet.s3.put_object(Bucket=BUCKET, Key=file, Body=content)


@pytest.mark.matrix
@pytest.mark.parametrize("tier", ["disk", *FURTHER])
def test_each_file_damaged_in_each_way(rank: Rank, tier: str) -> None:
    before = rank.spread(*FURTHER)
    shared = stored(rank, tier)
    item = rank.spread(*FURTHER)
    files = stored(rank, tier)
    whole = manifest.read(
        (rank.fleet.node(1).home / "checkpoints" / (path := item.shards[0].path)).read_bytes(),
        path,
        rank.fleet.node(1).trust,
    )
    names = ("1.manifest", *(chunk.name for chunk in whole.manifest.chunks))
    needed = [file for file in files if Path(file).name.startswith(names)]
    assert len(needed) >= 7
    for file, (name, harm) in itertools.product(needed, HARMS.items()):
        alike = min(
            (one for one in files.values() if one != files[file]),
            key=lambda one: abs(len(one) - len(files[file])),
        )
        store(rank, file, harm(files[file], alike))
        assert ("is lost" in rank.load(item, tier)) == (tier != "erasure"), (file, name)
        assert rank.load(item, tier, "disk" if tier == "object" else "object") == ""
        assert file in shared or rank.load(before, tier) == ""
        store(rank, file, files[file])


@pytest.mark.parametrize("gone", [(1, 2), *in_rotation([1, 3], [1, 4], [2, 3], [2, 4], [3, 4])], ids=str)
def test_erasure_coding_survives_as_many_lost_hosts_as_it_has_parity(rank: Rank, gone: Any) -> None:
    item = rank.spread("erasure")
    hosts = [rank.fleet.node(number) for number in (*gone, min({1, 2, 3, 4} - set(gone)))]
    try:
        for host in hosts[:2]:
            host.end(signal.SIGKILL)
        assert "erasure" in rank.catalog()[-1].tiers
        assert rank.load(item, "erasure") == ""
        hosts[2].end(signal.SIGKILL)
        assert "only 1 of 2 required fragments" in rank.load(item, "erasure")
        assert rank.catalog()[-1].state == "damaged"
    finally:
        for host in hosts:
            if host.process.poll() is not None:
                host.start()


def test_a_hung_object_store_is_reported_and_loses_only_its_own_copies(rank: Rank) -> None:
    first = rank.spread("object")
    os.kill(rank.fleet.s3_pid, signal.SIGSTOP)
    try:
        refusal = rank.fleet.pool.submit(rank.load, first, "object")
        assert rank.save("object", train=False) == []
        assert re.search("(incomplete in|not copied to) object: ", rank.save("object", train=False)[0])
        assert "the object store: " in refusal.result()
        assert rank.load(rank.catalog(bucket=False)[-1]) == ""
    finally:
        os.kill(rank.fleet.s3_pid, signal.SIGCONT)
    assert rank.load(rank.spread("object"), "object") == ""
    wait_for("a save reports no error", lambda: rank.save() == [])


def test_a_failing_object_store_is_reported_and_gets_all_chunks_once_it_is_back(rank: Rank) -> None:
    first, s3 = rank.spread("object"), rank.fleet.s3
    while found := s3.list_objects_v2(Bucket=BUCKET).get("Contents"):
        for item in found:
            s3.delete_object(Bucket=BUCKET, Key=item["Key"])
    s3.delete_bucket(Bucket=BUCKET)
    try:
        rank.save("object")
        assert "is incomplete in object" in wait_for("the error is reported", rank.save)[0]
        assert "is lost" in rank.load(first, "object")
        assert rank.fleet.node(5).client().get("/v1/checkpoints/object")["unread"]
    finally:
        s3.create_bucket(Bucket=BUCKET)
    assert rank.load(rank.spread("object"), "object") == ""


def test_a_write_that_fails_within_a_file_leaves_nothing_behind(rank: Rank) -> None:
    rank.save()
    pid, before = server_pid(rank.fleet.node(1)), stored(rank, "disk")
    resource.prlimit(pid, resource.RLIMIT_FSIZE, (100_000, resource.RLIM_INFINITY))
    try:
        with pytest.raises(CheckpointError, match="too large"):
            rank.save()
    finally:
        resource.prlimit(pid, resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY,) * 2)
    assert stored(rank, "disk") == before
    rank.save()
    assert [(item.step, rank.load(item)) for item in rank.catalog()] == [(1, ""), (3, "")]


def test_a_full_disk_keeps_its_existing_checkpoints(rank: Rank) -> None:
    folder = rank.fleet.node(1).home / "checkpoints" / rank.job
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1800k", "none", folder]).returncode:
        pytest.skip("a small disk cannot be mounted: that takes root")
    try:
        rank.save(), rank.save()
        with pytest.raises(CheckpointError, match="space left"):
            rank.save()
        found = rank.catalog()
        assert [rank.load(item) for item in found] == ["", ""]
        assert rank.line.call("drop", [rank.job, {"disk": [found[0].id]}], int) > 500_000
        rank.save()
        assert [(item.step, rank.load(item)) for item in rank.catalog()] == [(2, ""), (4, "")]
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)


@contextmanager
def dying(rank: Rank, fatal: int) -> Iterator[None]:
    rank.line.close()
    with socket.create_server(f"\0{rank.job}-{fatal}", family=socket.AF_UNIX) as listener:
        words = [sys.executable, "-c", DYING, rank.fleet.node(1).home, str(listener.fileno()), str(fatal)]
        with subprocess.Popen(words, stdin=subprocess.PIPE, pass_fds=[listener.fileno()]):
            rank.line = RpcConnection(listener.getsockname())
            yield


@pytest.mark.rotating
@pytest.mark.parametrize("stride", [7, 1])
def test_kill_9_at_every_write_of_two_saves_and_a_removal(rank: Rank, stride: int) -> None:
    rank.save()
    for fatal in itertools.count(0, stride):
        promised, first, survived = rank.catalog(bucket=False)[-1].step, rank.step, False
        with dying(rank, fatal):
            try:
                for _ in range(2):
                    rank.save()
                    promised = rank.step
                old = [item.id for item in rank.catalog(bucket=False) if first < item.step < promised]
                survived = rank.line.call("drop", [rank.job, {"disk": old}], int) > 0
            except CheckpointError:
                assert rank.line.broken
        found = rank.catalog(bucket=False)
        assert found[-1].step >= promised
        assert {item.state for item in found} == {"written"}
        assert not any(map(rank.load, found[-3:]))
        if survived:
            break
    assert fatal > 40


def test_unchanged_chunks_are_not_rewritten_and_nothing_is_stored_unencrypted(rank: Rank) -> None:
    first, second = rank.spread(*FURTHER), rank.spread(*FURTHER)
    frozen = rank.model[0].weight.detach()
    assert first.written_bytes["parameters"] - second.written_bytes["parameters"] == frozen.nbytes
    before = {path: path.stat().st_ino for path in stored(rank, "disk")}
    rank.save(train=False)
    assert set(rank.catalog()[-1].written_bytes.values()) == {0}
    assert [path.name for path in stored(rank, "disk") if before.get(path) != path.stat().st_ino] == [
        "2.manifest"
    ]
    for tier in ("disk", *FURTHER):
        assert not any(bytes(memory_of(frozen)[:32]) in content for content in stored(rank, tier).values())
        assert rank.load(second, tier) == ""
    rank.line.call("drop", [rank.job, {"disk": [first.id, second.id], "object": [first.id]}], int)
    assert [item.tiers for item in rank.catalog()] == [["memory", "erasure"], list(FURTHER), ["disk"]]
    assert rank.load(rank.catalog()[-1]) == rank.load(second, "object") == ""


def test_the_memory_tier_keeps_the_last_two_checkpoints(rank: Rank) -> None:
    for _ in range(4):
        rank.spread("memory")
    wait_for("old ones are pruned", lambda: [c.step for c in rank.catalog() if "memory" in c.tiers] == [3, 4])
    assert rank.load(rank.catalog()[2], "memory") == ""


def test_a_listing_shows_empty_and_temporary_chunks_and_what_one_host_alone_has(rank: Rank) -> None:
    assert (rank.spread().needs, rank.spread("memory").needs, rank.spread().step) == (["n1"], [], 3)
    chunk = next(path for path in stored(rank, "disk") if path.name.startswith("2-"))
    chunk.rename(f"{chunk}.0.part")
    assert "is missing" in rank.catalog()[-1].why
    chunk.touch()
    assert "wrong size, 0 bytes" in rank.catalog()[-1].why
    assert [item.state for item in rank.catalog()] == ["written", "written", "damaged"]


def test_only_its_own_node_signs_a_manifest_or_sends_its_files(rank: Rank, tmp_path: Path) -> None:
    shard, fleet = rank.spread().shards[0], rank.fleet
    Authority.ephemeral(tmp_path / "ca", "testfleet").write_identity(
        tmp_path / "n1", "node", "n1", ["127.0.0.1"]
    )
    for trust in (tmp_path / "n1", fleet.node(3).trust):
        (fleet.node(1).home / "checkpoints" / shard.path).write_bytes(
            manifest.sign(Manifest(shard, [], []), trust)
        )
        assert rank.catalog() == []
    for who, path in (
        ("n3", shard.path),
        ("n3", shard.path.replace("/n1/", "/n3/")),
        ("n1", "..%2Ftrust/ca.crt"),
    ):
        with pytest.raises(agents.Refused, match="forbidden"):
            fleet.node(2).client(who).request("PUT", f"/v1/checkpoint/memory/{path}", b"x")
    with pytest.raises(agents.Refused, match="not-found"):
        fleet.node(2).client("n1").request("GET", "/v1/checkpoint/disk/..%2Ftrust%2Fnode.key")


def test_a_stale_foreign_or_expired_key_is_refused_with_the_reason(rank: Rank) -> None:
    item = rank.spread()
    with (
        closing(connect_server(rank.fleet.node(5))) as line,
        closing(connect_server(rank.fleet.node(4))) as elsewhere,
    ):
        good, late, longer = (
            rank.release(line, item),
            rank.release(line, item, expires_unix_s=1.0),
            rank.release(line, item),
        )
        line.call("redeem", [good], type(None))
        for where, release, why in (
            (line, good, "stale key"),
            (line, late, "expired key"),
            (elsewhere, longer, "foreign key: released to n5"),
            (
                line,
                replace(longer, terms=replace(longer.terms, expires_unix_s=time.time() + 1e6)),
                "foreign key",
            ),
        ):
            with pytest.raises(CheckpointError, match=why):
                where.call("redeem", [release], type(None))
        with pytest.raises(CheckpointError, match="foreign key: it belongs to tenant"):
            line.call("manifests", [good.terms.offer, "other"], list)
    with pytest.raises(Refused, match="foreign key"):
        Escrow(rank.fleet.authority.trust_dir, "other").release(item.shards, good.terms)
    with pytest.raises(Refused, match="foreign key"):
        rank.escrow.release([replace(item.shards[0], job="other")], good.terms)
    rank.order = replace(rank.order, escrow=rank.escrow.rotate())
    assert rank.load(item) == ""
    rank.escrow.retire()
    with pytest.raises(Refused, match="stale key"):
        rank.load(item)
    assert (new := rank.spread()).shards[0].key_id != item.shards[0].key_id
    assert rank.load(new) == ""


def test_the_next_save_repairs_a_damaged_frozen_layer_and_junk_files_are_ignored(rank: Rank) -> None:
    rank.save()
    for file, content in stored(rank, "disk").items():
        if file.suffix != ".manifest":
            store(rank, file, HARMS["damaged"](content, b""))
    for name in ("junk", "99.manifest"):
        file.with_name(name).symlink_to(name)
    rank.save(train=False)
    assert [rank.load(item) for item in rank.catalog()] == ["", ""]


def test_every_tier_holds_frozen_weights_once_across_data_keys(rank: Rank) -> None:
    for _ in range(2):
        rank.line.close()
        rank.line, rank.frozen = connect_server(rank.fleet.node(1)), FrozenWeights()
        item = rank.spread(*FURTHER)
    assert [rank.load(item, tier) for tier in ("disk", *FURTHER)] == [""] * 4
    for tier, copies in (("disk", 1), ("memory", 1), ("erasure", 4)):
        assert sum(path.parent.name == FROZEN_KEY for path in rank.fleet.files(rank.job, tier)) == 2 * copies
