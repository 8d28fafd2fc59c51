"""Which survivor writes which snapshot as a checkpoint, and when that is worth it."""

from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from gridagent.wire import Checkpointing, Protection, Saving, Schedule, Snapshot
from gridctl.model.fleet import jobs
from gridctl.runbook.restart.conversion import choose
from gridctl.runbook.swap.sources import Copy
from support.samples.runbook_world import fleet, rank

SAVING = Saving(Checkpointing("ab" * 8, "default", "0" * 64, Schedule()), write_s=10.0)
ABLE = Protection(saving=SAVING, waits_until_unix_s=1e6)


def conversion(survivors, *, protection=ABLE, stored=range(8), checkpoint_step=0):
    """Eight ranks on four nodes have stalled at step 505, with snapshots of step 500."""
    ranks = [
        replace(rank(n), world_size=8, step=505, step_s_median=1.0, protection=protection, state="standing")
        for n in range(8)
    ]
    ranks = [one if one.rank in survivors else replace(one, state="lost") for one in ranks]
    nodes = fleet(**{f"n{n + 1}": {"ranks": ranks[2 * n : 2 * n + 2]} for n in range(4)})
    nodes = {name: replace(node, skew_s=0.0) for name, node in nodes.items()}
    (job,) = jobs(nodes.values())
    copies = [Copy(f"n{(n // 2 + 1) % 4 + 1}", Snapshot("ab" * 8, n, job.epoch, 500)) for n in stored]
    return choose(job, copies, nodes, checkpoint_step, 0.0)


@given(st.sets(st.integers(0, 7), min_size=1))
def test_each_snapshot_is_written_once_and_no_process_has_two_in_a_round(survivors):
    rounds = conversion(survivors).rounds
    assert sorted(copy.snapshot.rank for pairs in rounds for _, copy in pairs) == list(range(8))
    assert len(rounds) == -(-8 // len(survivors))
    for pairs in rounds:
        assert len({writer.rank for writer, _ in pairs} & survivors) == len(pairs)


def test_a_lost_ranks_snapshot_stays_on_its_buddys_node():
    assert [writer.node for writer, _ in conversion(range(6)).rounds[1]] == ["n1", "n1"]


def test_the_checkpoint_is_used_if_a_conversion_is_impossible_or_slower():
    survivors = range(6)
    assert conversion(survivors, checkpoint_step=479).step == 500
    assert conversion(survivors, checkpoint_step=480) is None
    assert conversion(survivors, stored=range(7)) is None
    assert conversion(survivors, protection=replace(ABLE, waits_until_unix_s=100.0)) is None
