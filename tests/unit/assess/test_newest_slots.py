"""Which slots a restart may load."""

from types import SimpleNamespace

import pytest

from gridagent.wire import Snapshot
from gridagent.wire.protection import SLOT
from gridctl.assess.checkpoints import newest_slots

SERIES = "ab" * 8
HOMES = {0: "a", 1: "b"}


def slots(rank, *steps, epoch=1, series=SERIES):
    return [Snapshot(series, rank, epoch, step, SLOT) for step in steps]


@pytest.mark.parametrize(
    ("by_node", "rewinds", "found"),
    [
        ({"a": slots(0, 11, 12, 13), "b": slots(1, 11, 12)}, [], (1, 12)),
        ({"a": slots(0, 12), "b": slots(1, 12, epoch=2)}, [], None),
        ({"a": slots(0, 12) + slots(1, 12)}, [], None),  # rank 1 has moved
        ({"a": slots(0, 10), "b": slots(1, 10)}, [], None),  # the checkpoint is as new
        ({"a": slots(0, 12, epoch=0), "b": slots(1, 12, epoch=0)}, [], None),
        ({"a": slots(0, 12), "b": slots(1, 12, series="cd" * 8)}, [], None),
        ({"a": slots(0, 11, 12), "b": slots(1, 11, 12)}, [(0, 1, 11)], (1, 11)),
        ({"a": slots(0, 11, 12), "b": slots(1, 11, 12)}, [(0, 1, 10)], None),  # the job was taken back
    ],
)
def test_all_ranks_need_one_step_on_their_own_nodes_after_the_checkpoint(by_node, rewinds, found):
    checkpoint = SimpleNamespace(epoch=1, step=10, world_size=2)
    assert newest_slots(by_node, HOMES, SERIES, checkpoint, rewinds) == found


def test_a_job_of_another_size_loads_none():
    checkpoint = SimpleNamespace(epoch=1, step=10, world_size=3)
    assert newest_slots({"a": slots(0, 12), "b": slots(1, 12)}, HOMES, SERIES, checkpoint, []) is None
