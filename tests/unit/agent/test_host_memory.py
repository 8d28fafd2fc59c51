"""Copies of state stop before memory runs out. The kernel's files are made up."""

import io

import pytest
import torch

from gridagent import wire
from gridagent.checkpoint.stores import OwnFolder
from gridagent.host import memory as host_memory
from gridagent.host.memory import STEP_BYTES, MemoryClaim
from gridagent.lanes.uploads import Assembly
from gridagent.train.checkpoint.staging import StagingBuffer
from gridagent.train.replication import snapshots
from gridagent.train.state.inventory import StateEntry, StateError

GIB = 1 << 30


@pytest.fixture
def put(tmp_path, monkeypatch):
    def write(name, text):
        (path := tmp_path / "root" / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(str(text))

    monkeypatch.setattr(host_memory, "_ROOT", tmp_path / "root")
    return write


def leave(put, available_gib):
    put("proc/meminfo", f"MemTotal: {500 << 20} kB\nMemAvailable: {available_gib << 20} kB\n")


def test_the_real_host_has_less_than_a_petabyte():
    with pytest.raises(OSError, match="the host can spare"):
        MemoryClaim(10**15, "it")


def test_ranks_that_each_fit_alone_stop_above_the_reserve(put):
    leave(put, available_gib := 450)
    claims, failed = [MemoryClaim(80 * GIB, "it") for _ in range(8)], 0
    for _ in range(80):
        for claim in list(claims):
            leave(put, available_gib := available_gib - 1)
            try:
                claim.filled(GIB)
            except OSError:
                claims.remove(claim)
                failed += 1
    assert (failed, available_gib > 25) == (8, True)


@pytest.mark.parametrize(
    ("line", "top", "limit", "usage", "prefix"),
    [
        ("0:", "", "memory.max", "memory.current", ""),
        ("4:memory", "memory", "memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),
    ],
)
def test_the_limit_of_a_parent_cgroup_counts_and_its_cache_does_not(put, line, top, limit, usage, prefix):
    leave(put, 450)
    put("proc/self/cgroup", f"{line}:/job/task\n")
    for group, limit_bytes in (("job", 100 * GIB), ("job/task", "max")):
        put(f"sys/fs/cgroup/{top}/{group}/{limit}", limit_bytes)
        put(f"sys/fs/cgroup/{top}/{group}/{usage}", 90 * GIB)
        put(
            f"sys/fs/cgroup/{top}/{group}/memory.stat",
            f"{prefix}active_file 0\n{prefix}inactive_file {20 * GIB}",
        )
    MemoryClaim(24 * GIB, "it")
    with pytest.raises(OSError, match="/job can spare"):
        MemoryClaim(26 * GIB, "it")


def test_a_full_host_gets_no_staging_upload_or_buddy_copy_and_keeps_what_is_whole(put, tmp_path):
    store, folder = OwnFolder(tmp_path / "memory", in_memory=True), "job/abababab/n1/cdcdcdcd"
    whole = [f"{folder}/0-{'0' * 64}", f"{folder}/0.manifest"]
    for path in (*whole, f"{folder}/1-{'1' * 64}"):
        store.put(path, b"x")
    leave(put, 20)
    for fill in (
        lambda: StagingBuffer(STEP_BYTES),
        lambda: Assembly(1, wire.Snapshot("ab" * 8, 0, 0, 1, "memory", GIB), tmp_path / "a"),
        lambda: store.put(f"{folder}/1-{'2' * 64}", bytes(8 << 20)),
    ):
        with pytest.raises(OSError, match="the host can spare 0 MB"):
            fill()
    assert sorted(store.listed(folder)) == whole


def test_a_snapshot_stops_midway_and_is_not_called_damaged(put):
    taken, file = wire.Snapshot("ab" * 8, 0, 0, 1), io.BytesIO()
    entries = [StateEntry("model/w", "parameters", torch.zeros(STEP_BYTES + (1 << 20), dtype=torch.uint8))]
    snapshots.write(file, taken, entries)
    writing, reading = MemoryClaim(GIB, "it"), MemoryClaim(GIB, "it")
    leave(put, 20)
    with pytest.raises(OSError, match="can spare"):
        snapshots.write(io.BytesIO(), taken, entries, writing)
    file.seek(0)
    with pytest.raises(StateError, match=r"^\[Errno 12\] it needs"):
        snapshots.read(file, taken, reading)
