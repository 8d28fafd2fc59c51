"""Verdicts on paths, and what the ranking of spares and a plan make of them."""

from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec.structs import replace

from gridagent.wire.fabric import PathReading
from gridctl.assess.fabric import FRESH_S, Reach, broken_ends, reach, redundancy
from gridctl.assess.path_log import PathLog
from gridctl.assess.spares import Candidate, rank
from gridctl.model.cluster.fabric import STATES, FabricPath
from gridctl.model.cluster.topology import Place
from gridctl.model.fleet import Node
from gridctl.model.policy import Policy
from gridctl.model.recovery.transfers import Figures, TransferOutcome
from gridctl.runbook.swap.prediction import Predictor
from support.samples.runbook_world import NOW, node, status

MARKS = {"urgent": 36, "replication": 16, "background": 10}
GOOD = PathReading("answered", round_trips_us=[30.0] * 9, dscp=MARKS)
N1, N2 = node(status("n1")), node(status("n2"))


def judged(reading: PathReading, peer: Node = N2, age_s: float = 0.0) -> FabricPath:
    log = PathLog()
    log.add(N1, N2, [reading], NOW, load=False)
    return log.between(N1, peer, Policy(), NOW + age_s)[0]


def path(ends: str, number: int = 1, state: str = "up", rate: Any = None, device: str = "") -> FabricPath:
    unmeasured = FabricPath(node=ends[0], peer=ends[1], number=number, local="l", remote="r", slo_us=50)
    return replace(unmeasured, state=state, bytes_per_s=rate, device=device)


@pytest.mark.parametrize(
    ("seen", "state", "figures"),
    [
        ({"round_trips_us": [50]}, "up", {"marks": "kept", "congested": False, "bytes_per_s": None}),
        ({"round_trips_us": [51]}, "degraded", {"congested": False}),
        ({"round_trips_us": [9000] * 3}, "degraded", {"congested": None}),
        ({"round_trips_us": [30, 2000, 2000]}, "degraded", {"congested": True, "microbursts": 0}),
        ({"round_trips_us": [30, 5000, 4000, 30, 900, 30, 3000, 30, 30]}, "up", {"microbursts": 2}),
        ({"round_trips_us": []}, "unknown", {"microbursts": None}),
        ({"lost": 1}, "degraded", {"why": "1 probe lost"}),
        ({"congestion": "CNPs"}, "degraded", {"congested": True}),
        ({"dscp": MARKS | {"urgent": 0}}, "degraded", {"why": "urgent DSCP 36 arrives as 0"}),
        ({"dscp": MARKS | {"urgent": None}}, "up", {"marks": "unknown"}),
        ({"outcome": "silent"}, "down", {"rtt_us": None}),
        ({"outcome": "of a later release"}, "unknown", {"congested": None}),
    ],
)
def test_a_reading_is_judged(seen: Any, state: str, figures: Any) -> None:
    found = judged(replace(GOOD, **seen))
    assert (found.state, {name: getattr(found, name) for name in figures}) == (state, figures)


def test_a_probe_does_not_outlive_what_it_saw() -> None:
    assert judged(replace(GOOD, round_trips_us=[200]), replace(N2, rack="r2"), FRESH_S).state == "up"
    others = [node(status("n2", boot_id="new")), node(status("n2", addresses=["192.0.2.9"]))]
    assert {judged(GOOD, peer).state for peer in (*others, replace(N2, reachable=False))} == {"unknown"}
    assert {judged(GOOD, age_s=age_s).state for age_s in (-5, FRESH_S + 1)} == {"unknown"}


@pytest.mark.parametrize(("device", "state", "rate"), [("e1", "redundant", 8e6), ("e0", "single", 4e6)])
def test_two_addresses_on_one_device_are_one_path(device: str, state: str, rate: float) -> None:
    paths = [path("ab", 1, "up", 4e6, "e0"), path("ab", 2, "up", 4e6, device)]
    assert redundancy("a", ["x", "y"], paths).state == state
    assert reach("b", "a", paths).bytes_per_s == reach("a", "b", paths).bytes_per_s == rate


def test_a_node_is_not_blamed_for_a_link_that_its_peer_found_broken() -> None:
    paths = [path("ab"), path("ab", 2, "down"), replace(path("ba", 2, "down"), local_fault=True)]
    states = [redundancy(name, ["x", "y"], paths, broken_ends(paths)).state for name in "ab"]
    assert states == ["unknown", "single"]


PATHS = st.builds(
    path,
    st.sampled_from(["ab", "ba", "ac", "cb", "bc"]),
    st.integers(1, 3),
    st.sampled_from(STATES),
    st.sampled_from([None, 1e6, 1e9]),
    st.sampled_from(["", "e0", "e1"]),
)


@given(st.lists(PATHS, max_size=8))
@example([path("ab", 1, "unknown", None), path("ac", 1, "degraded", None)])
def test_no_more_is_claimed_than_was_measured(paths: list[FabricPath]) -> None:
    own = [one for one in paths if "b" in (one.node, one.peer)]
    proven, way = {one.number for one in own if one.works}, reach("a", "b", paths)
    assert way == reach("a", "b", paths[::-1] + paths)
    assert way.paths <= len(proven - {p.number for p in own if "a" in (p.node, p.peer) and p.state == "down"})
    assert way.paths or way.state in ("down", "unknown")
    assert (way.bytes_per_s or 0) <= sum(one.bytes_per_s or 0 for one in own)
    assert len(proven) > 1 or redundancy("b", ["x", "y", "z"], own).state != "redundant"


def test_spares_are_ranked_by_their_paths() -> None:
    paths = {
        "a": [path("xa", 1, "down")],
        "b": [],
        "c": [path("xc"), path("xc", 2, "down")],
        "d": [path("xd", number, "up", 1e6) for number in (1, 2)],
        "e": [path("xe", number, "up", 9e6) for number in (1, 2)] + [path("ea", 1, "down")],
    }
    spares = [Candidate(place=Place(node=name), paths=own) for name, own in paths.items()]
    ranked = [(one.node, one.behind) for one in rank(Candidate(place=Place(node="s")), spares)]
    behind = ["", "2.0 MB/s", "1 working path", "paths unknown", "no working path"]
    assert ranked == list(zip("edcba", behind, strict=True))


def test_probes_overrule_earlier_runs_only_where_the_network_limited_them() -> None:
    run = TransferOutcome(job="j", transport="tcp", state_bytes=10**9, measured=Figures(bytes_per_s=2e9))

    def rate(way: Reach, *runs: TransferOutcome) -> float:
        return Predictor(outcomes=runs, job="j", state_bytes=10**9, way=way).bandwidth("tcp")[0]

    slow, fast = Reach("up", 1, 1e7, is_limit=True), Reach("up", 1, 3e8)
    assert [rate(slow, run), rate(fast, run), rate(fast), rate(Reach())] == [1e7, 2e9, 3e8, 0.5e9]
    lost = replace(run, lost_paths=["x -> y"], measured=Figures(bytes_per_s=4e6))
    assert [rate(slow, lost), rate(Reach(), run, lost), rate(Reach(), lost)] == [1e7, 2e9, 4e6]
