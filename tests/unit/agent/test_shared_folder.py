"""The shared tier on a local folder, with the errors and the caching of a network file system simulated."""

import asyncio
import errno
import os
import shutil
import stat
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from gridagent.common.home import Home
from gridagent.errors import ConfigError
from gridagent.node.checkpoint import manifest
from gridagent.node.checkpoint.gc import ORPHAN_S, Inventory
from gridagent.node.checkpoint.stores import Folder, SharedFolder
from gridagent.node.checkpoint.tiers import TierStores
from gridagent.node.checkpoint.writer import Writer
from gridagent.node.ops.checkpoints import Checkpoints
from gridagent.wire import Checkpointing, Manifest, Schedule, Shard
from gridctl.trust.authority import Authority

PATH = "j/abababab/n1/00000000/0.manifest"


def fail(number: int) -> None:
    raise OSError(number, os.strerror(number))


def test_a_missing_root_is_unreadable_and_is_not_created(tmp_path: Path) -> None:
    store = SharedFolder(tmp_path / "unmounted")
    for call in (lambda: store.put(PATH, b"a"), lambda: store.get(PATH), lambda: store.listed("j")):
        with pytest.raises(ConnectionError, match="mount it"):
            call()
    assert not store.root.exists()
    store.root.mkdir()
    assert store.listed("j") == {}
    with pytest.raises(FileNotFoundError):
        store.get(PATH)


def test_many_nodes_create_the_same_parents_and_each_removes_only_its_own(tmp_path: Path) -> None:
    store = SharedFolder(tmp_path)
    nodes = [f"n{number}" for number in range(16)]
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(lambda node: store.put(PATH.replace("n1", node), b"a"), nodes))
    for at, node in enumerate(nodes):
        assert {path.split("/")[2] for path in store.listed("")} == set(nodes[at:])
        store.remove_written("j", node)
    assert not list(tmp_path.iterdir())


def test_it_needs_no_owner_size_or_fsync_of_folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "getuid", lambda: 4711)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: (0, 0, 0))
    monkeypatch.setattr(os, "fsync", lambda file: stat.S_ISDIR(os.fstat(file).st_mode) and fail(errno.EINVAL))
    SharedFolder(tmp_path).put(PATH, b"a")
    assert SharedFolder(tmp_path).get(PATH) == b"a"


def test_a_rename_that_was_repeated_has_succeeded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "replace", lambda old, new: [os.rename(old, new) for _ in range(2)])
    SharedFolder(tmp_path).put(PATH, b"a")
    monkeypatch.setattr(os, "replace", lambda *_: fail(errno.ENOENT))
    with pytest.raises(FileNotFoundError):
        SharedFolder(tmp_path).put(PATH, b"b")


def test_a_name_is_missing_only_after_its_parents_were_opened(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = SharedFolder(tmp_path)
    store.put(PATH, b"a")
    opened = set()
    scandir = os.scandir
    get = Folder.get

    def look_up(path: Path) -> None:
        if any(parent not in opened for parent in path.parents if parent.is_relative_to(tmp_path)):
            fail(errno.ENOENT)

    monkeypatch.setattr(os, "scandir", lambda p: look_up(Path(p)) or opened.add(Path(p)) or scandir(p))
    monkeypatch.setattr(Folder, "get", lambda self, path: look_up(tmp_path / path) or get(self, path))
    assert store.get(PATH) == b"a"
    opened.clear()
    assert list(store.listed("j/abababab")) == [PATH]


def test_a_stale_file_is_gone_and_a_failing_server_is_unreadable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = SharedFolder(tmp_path)
    store.put(PATH, b"a")
    with monkeypatch.context() as patch:
        patch.setattr(os, "lstat", lambda _: fail(errno.ESTALE))
        assert store.listed("j") == {}
    for number, error in ((errno.ESTALE, FileNotFoundError), (errno.EIO, ConnectionError)):
        with monkeypatch.context() as patch:
            patch.setattr(os, "open", lambda *_, number=number: fail(number))
            with pytest.raises(error):
                store.get(PATH)
    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", lambda _: fail(errno.ESTALE))
        with pytest.raises(ConnectionError):
            store.listed("j")


def places_of(root: Path, node: str, shared: Path | str) -> TierStores:
    home = Home(root / node)
    home.root.mkdir(exist_ok=True)
    home.config_file.write_text(f'node = "{node}"\nlisten = "127.0.0.1:0"\ncheckpoint_shared = "{shared}"\n')
    return TierStores(home, home.config())


def test_the_folder_must_be_absolute(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"checkpoint_shared.*must begin with /"):
        places_of(tmp_path, "n1", "shared")


def test_a_rehearsal_removes_only_its_own(tmp_path: Path) -> None:
    (shared := tmp_path / "shared").mkdir()
    places = places_of(tmp_path, "n1", shared)
    for job in ("j", "rehearsed"):
        places.own["disk"].prepare(job)
        places.first.put(PATH.replace("j", job), b"a")
    home = Home(tmp_path / "n1")
    asyncio.run(Checkpoints(home, home.config(), None).remove_jobs(lambda job: job == "rehearsed"))
    assert list(places.first.listed("")) == [PATH]


@pytest.mark.parametrize("writer_dies", [False, True])
def test_no_other_node_removes_what_is_being_copied(tmp_path: Path, writer_dies: bool) -> None:
    (shared := tmp_path / "shared").mkdir()
    authority = Authority.ephemeral(tmp_path / "ca", "fleet")
    writer, other = (places_of(tmp_path, node, shared) for node in ("n1", "n2"))
    for places in (writer, other):
        authority.write_identity(places.trust, "node", places.node, ["127.0.0.1"])
    shard = Shard("j", Checkpointing("abababab", "t", "0" * 64, Schedule(1)), 0, 1, 0, 1, 0.0, node="n1")
    writer.first.put(shard.path, manifest.sign(Manifest(shard, [], []), writer.trust))

    def files_after_drop() -> int:
        Inventory(other, "shared", "j").drop([shard.checkpoint])
        return len(other.first.listed("j"))

    with Writer(writer)._marked(shard, "object"):
        assert files_after_drop() == 2
        if writer_dies:
            (mark,) = shared.rglob("*.part")
            os.utime(mark, (0, time.time() - ORPHAN_S - 1))
            assert files_after_drop() == 0
    assert files_after_drop() == 0


def test_the_folder_of_a_ranks_former_process_goes_with_its_last_checkpoint(tmp_path: Path) -> None:
    (shared := tmp_path / "shared").mkdir()
    places = places_of(tmp_path, "n1", shared)
    Authority.ephemeral(tmp_path / "ca", "fleet").write_identity(places.trust, "node", "n1", ["127.0.0.1"])
    order = Checkpointing("abababab", "t", "0" * 64, Schedule(1))
    shards = [
        Shard("j", order, 0, step, 0, 1, float(step), node="n1", key_id=8 * key, number=step)
        for step, key in enumerate("aab")
    ]
    for shard in shards:
        places.first.put(shard.path, manifest.sign(Manifest(shard, [], []), places.trust))

    def folders_after_drop(shard: Shard) -> list[str]:
        Inventory(places, "shared", "j").drop([shard.checkpoint])
        return sorted(folder.name[0] for folder in shared.glob("j/*/n1/*"))

    assert folders_after_drop(shards[0]) == ["a", "b"]
    assert folders_after_drop(shards[1]) == ["b"]
    assert folders_after_drop(shards[2]) == ["b"], "its writer may be about to save again"
