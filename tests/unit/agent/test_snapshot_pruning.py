"""Which snapshots a node keeps."""

from gridagent.common.home import AgentConfig, Home
from gridagent.node.ops.snapshot_store import SnapshotStore
from gridagent.wire import Snapshot


def test_undone_steps_do_not_push_out_the_snapshot_to_which_the_job_went_back(tmp_path):
    config = AgentConfig(node="n1", listen="n1:1", snapshot_memory=str(tmp_path))
    store = SnapshotStore(Home(tmp_path / "home"), config)
    for epoch, step in ((0, 20), (0, 25), (0, 30), (1, 30)):
        taken = Snapshot("0123456789abcdef", 0, epoch, step)
        store.path(taken).parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        store.path(taken).touch()
        store.prune(taken, 2)
    assert [(one.epoch, one.step) for one in store.listed(taken.tier, taken.series, {0})] == [
        (0, 25),
        (1, 30),
    ]
