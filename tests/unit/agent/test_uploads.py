"""The choice of a path for each request, and a snapshot that arrives in parts."""

import itertools
import random
from pathlib import Path

import pytest

from gridagent.common.lanes.routes import Routes
from gridagent.common.lanes.uploads import Assembly
from gridagent.common.network.paths import paths_between
from gridagent.errors import Refused
from gridagent.wire import Snapshot

SNAPSHOT = Snapshot("0badcafe", 0, 0, 5, bytes=100)


def test_a_snapshot_appears_exactly_when_every_part_has_ended(tmp_path: Path) -> None:
    for seed in range(40):
        chance, path = random.Random(seed), tmp_path / str(seed)
        content, assembly = chance.randbytes(100), Assembly(1, SNAPSHOT, path)
        parts = list(itertools.pairwise([0, *sorted(chance.sample(range(1, 100), seed % 6)), 100]))
        missing = set(parts)
        for start, end in chance.choices(parts, k=20) + parts:
            assembly.write(start, content[start : chance.randint(start, end)])  # its path is lost
            assembly.write(start, content[start:end])
            assembly.part_ended(start, end)
            missing.discard((start, end))
            assert assembly.stored == path.exists() == (not missing)
        assembly.discard()
        assert path.read_bytes() == content


def test_parts_beyond_the_end_or_of_a_discarded_upload_are_refused(tmp_path: Path) -> None:
    assembly = Assembly(1, SNAPSHOT, tmp_path / "whole")
    with pytest.raises(Refused, match="beyond"):
        assembly.write(99, b"ab")
    assembly.discard()
    with pytest.raises(Refused, match="removed"):
        assembly.part_ended(0, 100)
    assert not list(tmp_path.iterdir())


def test_paths_take_turns_and_a_loss_is_reported_once_another_path_has_worked() -> None:
    routes = Routes("snapshots", "abc")
    route = routes.to("n2", "x")
    first, second, _ = route.paths = paths_between("abc", "xyz")

    def take() -> str:
        with route.take([]) as (path, _):
            return path.remote

    assert [take() for _ in range(3)] == list("xyz")
    route.failed(first)
    assert [take() for _ in range(4)] == list("yzyz")
    assert not routes.take_changes()
    for _ in range(2):
        route.worked(second, {first: "timed out"})
    route.worked(first, {})
    assert list(map(str, routes.take_changes())) == [
        "snapshots lost the path a -> x to n2 (timed out); using b -> y",
        "snapshots use the path a -> x to n2 again",
    ]
