"""Which sizes a job may have, where its ranks go at another one, and when it grows."""

import math
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import fields, replace

from gridagent.errors import AgentError
from gridagent.runner.options import fix_sizes
from gridagent.runner.placement.place import size_variables
from gridagent.wire import NodeStatus
from gridagent.wire.runner import RunnerStatus
from gridagent.wire.sizes import SizeLimits, Sizes, parse_sizes
from gridctl.errors import Refused
from gridctl.journal.sizes import SizeRecords
from gridctl.model.fleet import Node
from gridctl.model.plans import Request
from gridctl.model.policy import Policy
from gridctl.model.records import Note
from gridctl.model.recovery.launches import launches
from gridctl.runbook.restart import resizing
from gridctl.runbook.restart.growth import SETTLE_S, FreeNode, nodes_to_take, time_to_wait_s
from gridctl.runbook.restart.placement import Fleet

NO_ROOM = Refused("no-spare", "no room")


@pytest.mark.parametrize(
    ("text", "counts"), [("4", [4]), ("4:4", [4]), (" 2 : 4\n", [4, 3, 2]), ("2:8:2", [8, 6, 4, 2])]
)
def test_a_range_names_its_sizes(text, counts) -> None:
    assert list(parse_sizes(text).node_counts) == counts


@pytest.mark.parametrize(
    "text", ["", "0:4", "4:2", "2:7:2", "2:8:0", "2-4", "2:", "1:2:1:1", "٢:٤", "1:1000000"]
)
def test_other_text_is_refused(text) -> None:
    with pytest.raises(ValueError, match=r"give|steps"):
        parse_sizes(text)


@pytest.mark.parametrize(
    ("limits", "any_size", "wanted"),
    [
        (None, False, [4, 3, 2, 1]),
        (SizeLimits(batches=4, ranks_min=2), False, [4, 2]),
        (SizeLimits(batches=12), False, [4, 3, 2, 1]),
        (SizeLimits(why_batch_changes="a stream"), False, [4]),
        (SizeLimits(why_batch_changes="a stream", ranks_min=2), True, [4, 3, 2]),
        (SizeLimits(batches=4, why_state_is_fixed="ZeRO"), True, []),
    ],
)
def test_a_size_that_changes_the_training_needs_the_users_word(limits, any_size, wanted) -> None:
    assert Sizes(1, 4, any_size=any_size, limits=limits).world_sizes() == wanted


def test_a_job_starts_on_a_divisor_of_its_full_size_if_there_is_one() -> None:
    assert [Sizes(2, 8).nodes_at_start(present) for present in (1, 2, 3, 7, 9)] == [0, 2, 2, 4, 8]
    assert Sizes(5, 8).nodes_at_start(7) == Sizes(2, 8, any_size=True).nodes_at_start(7) == 7


def test_a_start_outside_the_range_is_refused() -> None:
    with pytest.raises(AgentError, match="starts 6 ranks, 2 on each node"):
        fix_sizes({"GRIDAGENT_NNODES": "2:8:2", "WORLD_SIZE": "6"}, 2)


def test_the_launchers_counts_of_ranks_and_of_nodes_follow_the_size() -> None:
    environ = {"WORLD_SIZE": "32", "GROUP_WORLD_SIZE": "4", "SLURM_NTASKS": "4", "SLURM_NNODES": "5"}
    assert size_variables(environ, 16, 8) == {
        "WORLD_SIZE": "16",
        "GROUP_WORLD_SIZE": "2",
        "SLURM_NTASKS": "2",
    }


def job_on(count: int, per_node: int, sizes: Sizes, lost=(), shunned=()) -> tuple:
    empty = {field.name: field.type() for field in fields(NodeStatus) if field.required}
    nodes = {}
    for at in range(count):
        runner = RunnerStatus("lm", count * per_node, "running", launch="first", connected=True, sizes=sizes)
        runners = [
            replace(runner, rank=at * per_node + local, local_rank=local, id=f"r{at}.{local}")
            for local in range(per_node)
        ]
        status = NodeStatus(**{**empty, "node": f"n{at}", "runners": runners})
        nodes[status.node] = Node(
            name=status.node, url="", reachable=at not in lost, seen_unix_s=1.0, status=status
        )
    fleet = Fleet(nodes=nodes, policy=Policy(), tenant="default", shunned=[f"n{at}" for at in shunned])
    return Request(job="lm"), launches(nodes.values())["lm"], fleet


@given(st.integers(1, 4), st.sets(st.integers(0, 7), min_size=1, max_size=6))
def test_the_largest_size_gets_whole_nodes_and_ranks_stay_where_they_can(per_node, lost) -> None:
    placement = resizing.place_smaller(*job_on(8, per_node, Sizes(2, 8, 2, per_node), lost), NO_ROOM)
    assert sorted(placement.runners) == list(range((8 - len(lost)) // 2 * 2 * per_node))
    for rank, runner in placement.runners.items():
        first = placement.runners[rank - rank % per_node]
        assert (runner.node.name, runner.of.local_rank) == (first.node.name, rank % per_node)
        assert runner.of.rank == rank or rank // per_node in lost


def test_a_drained_node_is_kept_only_if_no_size_fits_without_it() -> None:
    def nodes(shunned) -> list[str]:
        placement = resizing.place_smaller(*job_on(4, 1, Sizes(2, 4), [3], shunned), NO_ROOM)
        return sorted(runner.node.name for runner in placement.runners.values())

    assert nodes([0]) == ["n1", "n2"]
    assert nodes([0, 1]) == ["n0", "n1", "n2"]


def test_a_script_that_is_still_starting_gets_a_size_that_suits_any() -> None:
    _, launch, _ = job_on(4, 1, Sizes(1, 4, expects_session=True))
    assert resizing.allowed_sizes(launch) == [4, 2]


def test_a_refusal_says_why_no_size_fits() -> None:
    sizes = Sizes(2, 4, limits=SizeLimits(why_state_is_fixed="it is a pipeline"))
    with pytest.raises(Refused, match="no room; and the job cannot change its size: it is a pipeline"):
        resizing.place_smaller(*job_on(4, 1, sizes, [3]), NO_ROOM)


def test_a_plan_says_what_each_gpu_must_hold() -> None:
    _, launch, _ = job_on(
        4, 1, Sizes(2, 4, limits=SizeLimits(batches=4, is_sharded=True, state_bytes=30 * 10**9))
    )
    assert "each GPU holds up to 60" in list(resizing.notes(launch, 2))[-1]


def takes(*free: FreeNode, left_s: float = math.inf) -> list[str]:
    """A job on two of four nodes, whose restart takes a minute."""
    return list(nodes_to_take(2, [4, 2], {f"n{at}": one for at, one in enumerate(free)}, 60.0, left_s))


def test_a_job_grows_once_staying_small_has_cost_as_much_as_the_restart() -> None:
    idle = FreeNode(ranks=1, free_s=9999)
    assert takes(idle) == takes(idle, FreeNode(ranks=1, free_s=119)) == []
    assert takes(idle, FreeNode(ranks=1, free_s=120)) == ["n0", "n1"]
    assert takes(idle, idle, left_s=100) == []


def test_a_job_that_restarts_warm_grows_only_once_the_new_nodes_are_warm_too() -> None:
    for free_s, wanted in ((39, []), (40, ["n"])):
        free = {"n": FreeNode(ranks=2, free_s=free_s)}
        assert list(nodes_to_take(2, [4, 2], free, 6.0, math.inf, warm_up_s=40.0)) == wanted


@pytest.mark.parametrize("seed", range(20))
def test_a_job_grows_after_the_time_that_it_has_announced(seed) -> None:
    chance = random.Random(seed)
    nodes = [(chance.uniform(0, 50), chance.randrange(4)) for _ in range(chance.randrange(7))]
    restart_s, warm_up_s = chance.uniform(1, 60), chance.uniform(0, 90)

    def free(later_s):
        return {
            f"n{at}": FreeNode(ranks=1, free_s=free_s + later_s, losses=losses)
            for at, (free_s, losses) in enumerate(nodes)
        }

    def grows(later_s):
        return bool(nodes_to_take(2, [8, 4, 2], free(later_s), restart_s, math.inf, warm_up_s=warm_up_s))

    wait_s = time_to_wait_s(2, [8, 4, 2], free(0), restart_s, warm_up_s)
    assert grows(min(wait_s, 1e9) + 0.01) == (len(nodes) >= 2)
    assert wait_s == 0 or not grows(min(wait_s, 1e9) - 0.01)


def test_a_node_that_comes_and_goes_is_soon_left_alone() -> None:
    """It stays for ten minutes at a time, all day."""
    losses, idle = 1, FreeNode(ranks=1, free_s=9999)
    for _ in range(100):
        losses += bool(takes(idle, FreeNode(ranks=1, free_s=600, losses=losses)))
    assert losses == 3


def test_a_live_grow_waits_only_until_the_node_has_settled() -> None:
    for free_s, wanted in ((SETTLE_S - 1, []), (SETTLE_S, ["n"])):
        assert (
            list(nodes_to_take(2, [4, 3], {"n": FreeNode(ranks=1, free_s=free_s)}, 0.0, math.inf)) == wanted
        )


def test_the_journal_gives_the_times_in_which_a_job_was_smaller() -> None:
    records = SizeRecords()
    for t_unix_s, ranks in ((100, 2), (200, 3), (300, 4), (400, 2), (450, 0)):
        records.take(Note(job="lm", size={"ranks": ranks, "full_ranks": 4}), t_unix_s)
    assert [(span.ranks, span.lost_s) for span in records.spans("lm", 150, 1000)] == [
        (2, 25),
        (3, 25),
        (2, 25),
    ]
    assert records.smaller == {}
