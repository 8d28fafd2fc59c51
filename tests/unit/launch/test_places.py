"""A launcher's place, from torchrun's flags and a scheduler's variables."""

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridctl.errors import UsageError
from gridctl.launch.gathering import line_up
from gridctl.launch.records import Applicant
from gridctl.launch.request import Place, Rendezvous, find_place, nodes_to_start
from gridctl.launch.waiting_room import node_name

BATCH = {"SLURM_JOB_ID": "7", "SLURM_JOB_NUM_NODES": "4", "SLURM_PROCID": "0"}
TASK = {**BATCH, "SLURM_STEP_NUM_TASKS": "4", "SLURM_STEP_ID": "0", "SLURM_PROCID": "2"}


def place(environ: dict[str, str], host: str = "host", **flags) -> Place:
    return find_place(Rendezvous(**flags), environ, host, "digest")


@pytest.mark.parametrize(
    ("environ", "flags", "wanted"),
    [
        ({}, {}, (1, 0, 0)),
        ({}, {"nnodes": "1:1"}, (1, 0, 0)),
        ({}, {"nnodes": "2", "spares": 1, "node_rank": 2}, (2, 1, 2)),
        ({}, {"nnodes": "2:4", "node_rank": 0, "rdzv_backend": "c10d"}, (4, 0, None)),
        ({"PET_NNODES": "2"}, {"spares": 1}, (2, 1, None)),
        (TASK, {}, (4, 0, 2)),
        (TASK, {"spares": 1}, (3, 1, 2)),
        (TASK, {"nnodes": "3", "spares": 1, "node_rank": 0}, (3, 1, 2)),
        (TASK, {"standalone": True}, (1, 0, 0)),
        ({"JOB_COMPLETION_INDEX": "2", "PET_NNODES": "3"}, {"spares": 1}, (2, 1, 2)),
    ],
)
def test_nodes_spares_and_node_rank(environ, flags, wanted) -> None:
    found = place(environ, **flags)
    assert (found.nodes, found.spares, found.index) == wanted


@pytest.mark.parametrize(
    ("environ", "flags", "text"),
    [
        (TASK, {"nnodes": "4", "spares": 1}, "srun has started 4 tasks"),
        (TASK, {"spares": 4}, "leaves none of 4 nodes"),
        ({}, {"nnodes": "4:2"}, "invalid --nnodes"),
        ({}, {"nnodes": "0"}, "invalid --nnodes"),
        ({}, {"standalone": True, "spares": 1}, "--standalone is for one node"),
        ({}, {"rdzv_conf": "join_timeout"}, "KEY=VALUE"),
    ],
)
def test_flags_that_do_not_fit_are_refused(environ, flags, text) -> None:
    with pytest.raises(UsageError, match=text):
        place(environ, **flags)


def test_launchers_meet_only_those_of_their_own_start() -> None:
    groups = [
        place(TASK).group,
        place(TASK | {"SLURM_RESTART_COUNT": "1"}).group,
        place(TASK | {"SLURM_STEP_ID": "1"}).group,
        place({}, nnodes="2").group,
        place({}, nnodes="2", rdzv_id="other").group,
        place({"JOB_COMPLETION_INDEX": "0"}, "a-0", nnodes="2").group,
        place({"JOB_COMPLETION_INDEX": "0"}, "b-0", nnodes="2").group,
    ]
    assert len(set(groups)) == len(groups)
    assert place(TASK | {"SLURM_PROCID": "0"}).group == groups[0]
    assert place({"JOB_COMPLETION_INDEX": "1"}, "a-1", nnodes="2").group == groups[-2]


def test_only_a_batch_scripts_own_line_starts_the_other_nodes() -> None:
    assert nodes_to_start(Rendezvous(spares=1), BATCH) == 4
    assert nodes_to_start(Rendezvous(nnodes="2", spares=1), BATCH) == 3
    assert nodes_to_start(Rendezvous(standalone=True), BATCH) == 0
    assert nodes_to_start(Rendezvous(), TASK) == 0
    assert nodes_to_start(Rendezvous(nnodes="2"), {}) == 0


@given(st.text(max_size=12), st.text(max_size=24), st.integers(0, 3), st.sampled_from([{}, BATCH, TASK]))
def test_any_text_gives_a_place_or_a_usage_error(nnodes, conf, spares, environ) -> None:
    with contextlib.suppress(UsageError):
        found = place(environ, nnodes=nnodes, rdzv_conf=conf, spares=spares)
        assert found.nodes >= 1
        assert found.join_s >= 1
        assert found.index is None or found.index < found.total


@given(st.lists(st.none() | st.integers(0, 4), max_size=8), st.booleans())
def test_a_line_up_is_whole_or_empty_and_gives_each_node_its_own_rank(indexes, is_late) -> None:
    applicants = [
        Applicant(token=str(at), index=index, host="h", address="", port=0, shape=(3, 2, 1))
        for at, index in enumerate(indexes)
    ]
    chosen = line_up(applicants, Place(nodes=3, spares=2, index=0, group="g", join_s=1), is_late=is_late)
    assert len(chosen) in (0, 3, 4, 5)
    assert len({one.token for one in chosen}) == len(chosen)
    for position, one in enumerate(chosen[:3]):
        assert one.index == position if position in indexes else one.index is None or is_late
    if set(indexes) >= {0, 1, 2}:
        assert chosen


@given(st.lists(st.sampled_from(["a", "a.2", "A b", "", "é", "x" * 90]), max_size=8))
def test_nodes_get_different_names_whatever_their_hosts_are_called(hosts) -> None:
    taken: list[str] = []
    for host in hosts:
        taken.append(node_name(host, taken))
    assert len(set(taken)) == len(hosts)
    assert all(name.isascii() and 0 < len(name) < 64 and " " not in name for name in taken)


def test_a_range_starts_on_the_nodes_that_slurm_has_given() -> None:
    found = place(TASK, nnodes="2:8:2", spares=1)
    assert (found.nodes, found.index, found.expected, found.nodes_at_start(4)) == (8, 2, 4, 4)
    assert nodes_to_start(Rendezvous(nnodes="2:8"), BATCH) == 4
    with pytest.raises(UsageError, match="need 5 nodes"):
        nodes_to_start(Rendezvous(nnodes="5:8"), BATCH)
    with pytest.raises(UsageError, match="--any-size has no effect"):
        place({}, nnodes="4", any_size=True)


def test_a_range_makes_do_with_those_who_have_come_by_the_last_call() -> None:
    applicants = [
        Applicant(token=str(at), index=at, host="h", address="", port=0, shape=(4, 0, 1)) for at in (3, 1)
    ]
    found = place({}, nnodes="2:4")
    assert line_up(applicants, found, is_late=False) == line_up(applicants[:1], found, is_late=True) == []
    assert [one.index for one in line_up(applicants, found, is_late=True)] == [1, 3]
