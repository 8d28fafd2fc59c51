"""Which pods start ranks, and how each exits."""

import os
import random
from dataclasses import replace

import pytest

from gridagent.common.home import Home
from gridagent.job.decide import decide
from gridagent.node.evidence import RankProcess, files
from gridagent.node.ops.cordon import Cordons, CordonState
from gridagent.runner.placement.pod.layout import FIELDS, Layout, read_layout
from gridagent.runner.placement.pod.ledger import Ledger, RankRecord
from gridagent.runner.spec import LaunchError
from gridagent.wire.sizes import parse_sizes

POD = {**dict.fromkeys(FIELDS, "ml"), "POD_IP": "127.0.0.1", "JOB_COMPLETION_INDEX": "1", "PET_NNODES": "3"}
POD |= {"PET_MASTER_ADDR": "lm-node-0-0.lm"}


def layout(spares: int = 1, ranks: str = "1", **variables: str) -> Layout:
    return read_layout(POD | variables, job=None, pods=None, spares=spares, ranks_per_pod=ranks)


def new_pod(index: int, pods: int = 3, spares: int = 1, life: int = 0) -> Ledger:
    place = layout(spares, JOB_COMPLETION_INDEX=str(index), PET_NNODES=str(pods))
    return Ledger(place, f"{index}.{life}", hold_s=600)


def status_of(pod: Ledger, now_s: float) -> int | None:
    if not (decision := decide(pod.job_view(now_s), now_s)).is_end:
        return None
    pod.share(decision)
    return decision.status


def talk(pods: list[Ledger], from_s: int = 0, to_s: int = 30) -> list[int | None]:
    for now_s in range(from_s, to_s, 5):
        for pod in pods:
            pod.merge([other.view for other in pods if other is not pod], now_s)
        statuses = [status_of(pod, now_s) for pod in pods]
    return statuses


@pytest.fixture
def pods() -> list[Ledger]:
    talk(started := [new_pod(index) for index in range(3)])
    assert [pod.starts_ranks for pod in started] == [True, True, False]
    return started


def test_the_variables_of_kubeflow_trainer_give_the_layout():
    found = layout(ranks="8")
    assert (found.job, found.hosts[2], found.world_size) == ("ml.lm-node-0", "lm-node-0-2.lm", 16)
    assert found.variables(3)["RANK"] == "11"


@pytest.mark.parametrize(
    ("variables", "text"),
    [
        ({"POD_UID": ""}, 'fieldPath: "metadata.uid"'),
        ({"POD_IP": "lm"}, "status.podIP"),
        ({"MASTER_ADDR": "127.0.0.1"}, "JOB-0.SERVICE"),
        ({"PET_NNODES": "2:4"}, "--pods"),
        ({"PET_NNODES": "1"}, "counts the spares too"),
        ({"JOB_COMPLETION_INDEX": "3"}, "with --pods 3"),
        ({"MASTER_PORT": "²"}, "MASTER_PORT"),
        ({"POD_NAMESPACE": "n" * 63}, "--job"),
    ],
)
def test_a_wrong_manifest_is_told_what_to_change(variables, text):
    with pytest.raises(LaunchError, match=text):
        layout(**variables)


@pytest.mark.parametrize("seed", range(30))
def test_no_successor_starts_a_rank_whatever_moves_and_whoever_answers(seed):
    rng = random.Random(seed)
    holders, spares = list(range(rng.randint(1, 3))), rng.randint(1, 4)
    count = len(holders) + spares
    talk(pods := [new_pod(index, count, spares) for index in range(count)])
    for life in range(1, 60):
        free = rng.choice([index for index in range(count) if index not in holders])
        if pods[free].view.starters and rng.random() < 0.5:
            holders[rng.randrange(len(holders))] = free
        else:
            pods[free] = new_pod(free, count, spares, life)
        talk(rng.sample(pods, rng.randint(1, count)), 0, 10)
        assert all(pod.view.launcher.endswith(".0") for pod in pods if pod.starts_ranks)


def test_training_begins_while_the_spare_has_no_node():
    talk(pods := [new_pod(0), new_pod(1)])
    assert all(pod.starts_ranks for pod in pods)


def elastic_pod(index: int) -> Ledger:
    place = layout(0, "2", JOB_COMPLETION_INDEX=str(index), PET_NNODES="4")
    return Ledger(replace(place, sizes=parse_sizes("2:4")), f"{index}.0", hold_s=600)


def gather(pods: list[Ledger], now_s: float, unscheduled: set[int]) -> list[bool]:
    for pod in pods:
        pod.merge([other.view for other in pods if other is not pod], now_s, unscheduled)
    return [pod.starts_ranks for pod in pods]


def test_a_job_with_a_range_begins_smaller_after_a_last_call():
    pods = [elastic_pod(index) for index in (0, 2, 3)]
    assert gather(pods, 0, {1}) == gather(pods, 29, {1}) == [False] * 3
    assert gather(pods, 30, {1}) == [True, True, False]  # two divide the full size, and three do not
    view = pods[1].view
    variables = layout(0, "2", JOB_COMPLETION_INDEX="2", PET_NNODES="4").variables(1, view.starters, "2.0")
    assert [variables[name] for name in ("RANK", "WORLD_SIZE", "NODE_RANK")] == ["3", "4", "1"]
    assert gather([*pods, elastic_pod(1)], 40, set()) == [True, True, False, False]


def test_a_job_with_a_range_does_not_begin_beside_silent_pods_that_may_be_training():
    pods = [elastic_pod(0), elastic_pod(1)]
    assert gather(pods, 0, set()) == gather(pods, 999, set()) == [False, False]
    gather(pods, 1000, {2})
    assert gather(pods, 1030, {2}) == [True, True]


@pytest.mark.parametrize("status", [0, 3])
def test_all_pods_wait_for_a_moved_rank_and_exit_with_its_status(pods, status):
    pods[0].record([0], RankRecord(0, True, 137, recoverable=True))
    assert talk(pods, 30, 90) == [None] * 3
    pods[2].record([0], RankRecord(1))
    talk(pods, 90, 100)
    pods[1].record([1], RankRecord(1, True, 0))
    assert talk(pods, 100, 200) == [None] * 3
    pods[2].record([0], RankRecord(1, True, status))
    assert talk(pods, 200, 210) == [status] * 3


def test_a_rank_that_nobody_waits_for_fails_the_job(pods):
    pods[1].record([1], RankRecord(0, True, 3))
    assert talk(pods, 30, 60) == [3] * 3


def test_a_rank_that_vanished_is_not_a_success(pods):
    pods[0].record([0], RankRecord(0, True, 0))
    assert talk([pods[0], new_pod(1, life=1), pods[2]], 30, 700) == [75] * 3


def test_a_pod_that_is_cut_off_does_not_fail_the_job(pods):
    pods[1].record([1], RankRecord(0, True, 75, recoverable=True))
    pods[2].record([1], RankRecord(1))
    assert talk([pods[1]], 30, 200) == [76]
    assert talk(pods, 200, 300) == [None] * 3


@pytest.mark.parametrize(("in_touch", "status"), [(2, 76), (3, 75)])
def test_only_more_than_half_of_the_pods_can_fail_the_job(in_touch, status):
    talk(pods := [new_pod(index, pods=4) for index in range(4)])
    pods[0].record([0], RankRecord(0, True, 75, recoverable=True))
    assert talk(pods[:in_touch], 30, 200) == [status] * in_touch
    assert (pods[0].view.verdict is None) == (status == 76)  # the other half may be training on


@pytest.mark.parametrize(("finished", "status"), [(2, 1), (3, 0)])
def test_only_more_than_half_of_a_quorums_ranks_finish_the_job(finished, status):
    places = [layout(0, JOB_COMPLETION_INDEX=str(index), PET_NNODES="4") for index in range(4)]
    talk(pods := [Ledger(place, str(place.index), hold_s=600, quorum=True) for place in places])
    for rank, pod in enumerate(pods):
        pod.record([rank], RankRecord(ended=True, status=int(rank >= finished), recoverable=True))
    assert talk(pods, 30, 60) == [status] * 4


def test_a_dump_in_a_pod_is_read_through_the_mounts_of_its_rank(tmp_path):
    (tmp_path / "trace_3").write_text("dump")
    env = {"JOB_COMPLETION_INDEX": "0", files.FLIGHT_PREFIXES[0]: f"{tmp_path}/trace_"}
    rank = RankProcess(job="lm", rank=3, pid=os.getpid(), state="training", argv=[], env=env)
    ((_, path),) = files.flight_recorder(rank)
    assert path.is_relative_to(f"/proc/{rank.pid}/root")
    assert files.dump(path, 100, 1)[0] == b"dump"


def test_pods_see_a_cordon_and_the_sockets_but_no_key(tmp_path):
    (tmp_path / "pods").mkdir()
    home = Home(tmp_path)
    assert {home.socket.parent, home.checkpoint_socket.parent, home.launch.parent} == {home.pods}
    assert home.pods not in home.trust.parents
    for owner in ("ann", "bob", ""):
        Cordons(home.node_file).set(CordonState(owner))
        assert home.cordon_flag.exists() == bool(owner)


@pytest.mark.parametrize(("others", "status"), [(0, 0), (1, 1)])
def test_a_quorum_outlives_a_rank_that_gave_up(others, status):
    places = [layout(0, JOB_COMPLETION_INDEX=str(index), PET_NNODES="3") for index in range(3)]
    talk(pods := [Ledger(place, str(place.index), hold_s=600, quorum=True) for place in places])
    pods[0].record([0], RankRecord(ended=True, status=75, recoverable=True))
    assert talk(pods, 30, 90) == [None] * 3
    pods[1].record([1, 2], RankRecord(ended=True, status=others, recoverable=True))
    assert talk(pods, 90, 120) == [status] * 3
