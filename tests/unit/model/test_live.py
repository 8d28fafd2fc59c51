"""The rows that a console shows, and the updates that lead from one picture to the next."""

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from gridagent.wire import NodeStatus, RankStatus
from gridctl.model.display.live import FleetPicture, Health, JobRow, Live, NodeRow, update_between
from gridctl.model.display.rows import STALE_S, incident_row, job_row, node_row
from gridctl.model.fleet import Node, Sample, jobs
from gridctl.model.health.findings import Finding
from gridctl.model.runs import Incident

NOW = 1_000_000.0


def status(**more: object) -> NodeStatus:
    about = {
        "node": "n1",
        "url": "https://n1",
        "serial": "s",
        "boot_id": "b",
        "version": "1",
        "now_unix_s": NOW,
    }
    return msgspec.convert({**about, "gpus": 3, "rack": "r1", **more}, NodeStatus)


def row(node: Node, **more: object) -> NodeRow:
    usual: dict[str, object] = {
        "verdict": "healthy",
        "findings": [],
        "samples": {},
        "incident": "",
        "spare": "",
    }
    return node_row(node, **{**usual, "risk": None, "now_unix_s": NOW, **more})  # type: ignore[arg-type]


def finding(device: str, severity: str) -> Finding:
    return Finding(
        t_unix_s=NOW,
        node="n1",
        device=device,
        kind="ecc",
        severity=severity,
        why=["Xid 48"],
        layer="k",
        fault="node",
    )


def test_a_silent_gpu_is_not_shown_as_healthy_and_a_known_fault_stays() -> None:
    node = Node(name="n1", url="", reachable=True, seen_unix_s=NOW, skew_s=100.0, status=status())
    reported = {"temp_c": 61.4, "power_w": True, "util_pct": "x"}
    samples = {
        "gpu:0": Sample(NOW + 100 - 1, reported),  # by the node's clock, which is ahead
        "gpu:1": Sample(NOW - STALE_S, reported),
        "gpu:2": Sample(NOW - STALE_S, reported),
        "nic:0": Sample(NOW + 100, reported),
    }
    found = row(node, samples=samples, findings=[finding("gpu:2", "warning"), finding("gpu:2", "fatal")])
    assert found.devices == ".?f"
    assert (found.temp_c, found.power_w, found.util_pct) == ([61, None, None], [None] * 3, [None] * 3)
    assert found.why == "gpu:2: ecc: Xid 48"
    assert found.stale_since_unix_s == 0.0, "one GPU still reports"
    del samples["gpu:0"]
    assert row(node, samples=samples).stale_since_unix_s == NOW - STALE_S - 100
    assert row(node, samples=samples, verdict="blind").devices == "???"


def test_an_unresponsive_node_is_unreachable_and_its_data_is_stale() -> None:
    node = Node(name="n1", url="", rack="r9", error="timed out", seen_unix_s=NOW - 60, status=status())
    samples = {"gpu:0": Sample(NOW, {"temp_c": 50})}
    found = row(node, samples=samples)
    assert (found.state, found.why, found.silent_since_unix_s) == ("unreachable", "timed out", NOW - 60)
    assert found.devices == "???"
    never = row(Node(name="n1", url="", rack="r9"), verdict="unknown")
    assert (never.state, never.verdict, never.rack, never.devices) == ("unknown", "unknown", "r9", "")


def test_job_row() -> None:
    ranks = [
        RankStatus(
            job="llm", rank=number, world_size=3, session=f"s{number}", pid=1, epoch=2, step=7 + number,
            state=state, connected=True, step_s_median=0.5 + number, loss=float(number),
        )
        for number, state in enumerate(("training", "training", "lost"))
    ]  # fmt: skip
    node = Node(name="n1", url="", reachable=True, status=msgspec.structs.replace(status(), ranks=ranks))
    (job,) = jobs([node])
    found = job_row(job)
    assert (found.ranks, found.world_size, found.missing) == (2, 3, ["2:lost"])
    assert (found.step_s, found.loss, found.nodes) == (1.5, 1.0, ["n1"])


def test_an_incident_is_as_bad_as_its_worst_finding() -> None:
    reported = [{"severity": "warning"}, {"severity": "fatal"}, {"severity": "info"}, {"severity": "???"}, {}]
    incident = Incident(
        id="i-1", kind="ecc", state="open", title="t" * 999, node="n1", findings=reported, runs=["r-1"]
    )
    found = incident_row(incident)
    assert (found.severity, found.run, found.plan, len(found.title)) == ("fatal", "r-1", "", 200)


rows = st.builds(
    NodeRow,
    name=st.sampled_from("abc"),
    risk=st.none() | st.integers(0, 1),
    power_w=st.lists(st.none() | st.integers(0, 1), max_size=1),
    step_s=st.sampled_from([0.0, 2.0]),
)
pictures = st.builds(
    FleetPicture,
    t_unix_s=st.floats(0, 10),
    health=st.none()
    | st.builds(
        Health, fleet=st.sampled_from("xy"), pid=st.just(1), version=st.just("1"), mode=st.just("m")
    ),
    nodes=st.lists(rows).map(lambda found: {each.name: each for each in found}),
    jobs=st.lists(
        st.builds(JobRow, name=st.just("j"), state=st.just("s"), world_size=st.just(1), ranks=st.just(1),
                  epoch=st.integers(0, 1), step=st.just(1)), max_size=2,
    ),
)  # fmt: skip


@given(st.lists(pictures, min_size=1))
def test_updates_reproduce_each_picture(worlds: list[FleetPicture]) -> None:
    known: FleetPicture | None = None
    seen = FleetPicture(nodes={"z": NodeRow(name="z")})  # from another controller: a full update drops it
    for world in worlds:
        if known is not None and known.health and world.health is None:
            world = msgspec.structs.replace(world, health=known.health)  # a controller always has one
        line = msgspec.json.decode(msgspec.json.encode(update_between(known, world)), type=Live)
        seen = seen.updated(line)
        assert seen == world
        assert update_between(world, world) == Live(t_unix_s=world.t_unix_s)
        known = world


def test_an_update_of_a_busy_node_carries_only_its_figures() -> None:
    was = NodeRow(name="n1", ranks=["j/0"], temp_c=[60], power_w=[600], util_pct=[97])
    now = msgspec.structs.replace(was, power_w=[610])
    line = update_between(FleetPicture(nodes={"n1": was}), FleetPicture(nodes={"n1": now}))
    assert msgspec.json.encode(line) == b'{"t_unix_s":0.0,"figures":[["n1",[60],[610],[97],0.0]]}'
