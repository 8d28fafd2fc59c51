"""The rollout of `auto`: what a stage covers, what trips it, and who re-arms it."""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from gridagent.wire import Protection
from gridctl.assess.rollout import in_share, why_not_covered
from gridctl.config.files import check_policy
from gridctl.control.checkpoints import manager as checkpoints
from gridctl.control.runs.rollout import journal_rollout, rearm, rollout_status
from gridctl.errors import ConfigError, Refused
from gridctl.home import Home
from gridctl.journal.rollout import SPIKE_WITHIN_S, RolloutRecords
from gridctl.journal.state import POLICY, JournalState, close_incident
from gridctl.model.plans import Gate, Plan
from gridctl.model.policy import Policy, Rollout
from gridctl.model.records import RecordData, parse
from gridctl.model.recovery.checkpoints import Catalog
from gridctl.runbook.engine.events import RollbackRequested, Started
from support.samples.runbook_world import NOW, FakeFleet, fleet, plan_for, rank

PLAN = plan_for(fleet())
ALL = Policy(auto=True, rollout=Rollout(stage="all"))
ANN = Gate(who="ann", reason="cable replaced", yes=True)
GATE = {"run": "r1", "plan": "p1", "who": POLICY}
RESULTS: dict[str, dict[str, Any]] = {
    "failed_swaps": {"step": "join", "state": "failed", "code": "op-failed"},
    "long_pauses": {"step": "cut", "state": "done", "values": [{"cut_ms": 10_001}]},
    "bad_losses": {"step": "watch", "state": "failed", "code": "out-of-band"},
    "good": {"step": "cut", "state": "done", "values": [{"cut_ms": 10_000}]},
}
seeded = settings(derandomize=True, deadline=None, max_examples=100)


def begun(plan: Plan = PLAN, who: str = POLICY, stage: str = "all") -> RolloutRecords:
    records = RolloutRecords({"p1": plan}, POLICY)
    records.take(parse("audit", {"what": "rollout", "stage": stage, "text": "settings"}), NOW)
    records.take(parse("gate", {**GATE, "who": who}), NOW)
    return records


def counts(records: RolloutRecords, policy: Policy = ALL) -> list[int]:
    return [found.count for found in records.status(policy).criteria]


@seeded
@given(
    st.sampled_from(["c1", "lm", ""]), st.sets(st.text("nx01", min_size=1), max_size=3), st.floats(0.01, 0.5)
)
def test_each_stage_covers_all_that_the_one_before_does(job: str, nodes: set[str], share: float) -> None:
    stages = [("canary", share), ("share", share), ("share", 2 * share), ("all", share)]
    covered = [
        not why_not_covered(Rollout(stage=s, share=x, canary_jobs="c*"), job, nodes) for s, x in stages
    ]
    assert covered == sorted(covered)
    inside = bool(nodes) and all(in_share(node, share) for node in nodes)
    assert (covered[0], covered[1], covered[3]) == (job == "c1", job == "c1" or inside, True)


def test_the_share_has_its_size_and_is_the_same_in_every_release() -> None:
    for share in (0.01, 0.1, 0.5, 1.0):
        assert sum(in_share(f"gpu-{n:04}", share) for n in range(10_000)) == pytest.approx(
            share * 1e4, rel=0.25
        )
    assert [in_share("abc", share) for share in (0.728, 0.729)] == [False, True]  # SHA-256: ba7816bf...


@seeded
@given(st.lists(st.sampled_from([*RESULTS, "rearm"]), max_size=30), st.integers(1, 8), st.integers(0, 3))
def test_the_counts_equal_a_recount_since_the_last_rearming(
    story: list[str], window: int, limit: int
) -> None:
    names = list(RESULTS)[:3]
    limits = {f"{name}_max": limit + more for more, name in enumerate(names)}
    policy, records = Policy(auto=True, rollout=Rollout(stage="all", window_swaps=window, **limits)), begun()
    for number, what in enumerate(story):
        if what == "rearm":
            records.take(parse("audit", {"what": what}), NOW)
        else:
            records.take(parse("gate", {**GATE, "run": f"r{number}"}), NOW)
        for at, earlier in enumerate(story[: number + 1]):  # a resumed run may repeat its result
            if earlier != "rearm":
                records.take(parse("step", {"run": f"r{at}", **RESULTS[earlier]}), NOW)
        latest = " ".join(story[: number + 1]).rpartition("rearm")[2].split()[-window:]
        assert counts(records, policy) == [latest.count(name) for name in names]
        trips = any(latest.count(name) > limits[f"{name}_max"] for name in names)
        assert bool(records.why_not_armed(policy, "lm", ["n2"])) == trips


@pytest.mark.parametrize(
    ("world", "expected"),
    [
        ({}, [0, 0, 0]),
        ({"script": {"r1.specialise.0": "fail"}}, [1, 0, 0]),
        ({"script": {"r1.cut.0": "abort"}}, [1, 0, 0]),
        ({"script": {"r1.cut.0": "returned"}}, [1, 0, 0]),
        ({"script": {"r1.cut.0": "lost"}}, [0, 0, 0]),
        ({"lost_after": [1]}, [1, 0, 0]),
        ({"losses_after": None}, [0, 0, 1]),  # although an operator then accepts it
    ],
)
def test_the_engines_records_are_counted(world: dict[str, Any], expected: list[int]) -> None:
    run, records = FakeFleet(PLAN, **world), begun()
    run.drive_to_end()
    for kind, data in run.journal:
        records.take(parse(kind, data), NOW)
    assert (counts(records), len(records.status(ALL).swaps)) == (expected, 1)


def test_an_operators_abort_is_no_failure() -> None:
    for late_at in range(1, 8):
        run, records = FakeFleet(PLAN), begun()
        run.drive(Started(POLICY), RollbackRequested("ann", "not now", "aborted"), late_at)
        for kind, data in run.journal:
            records.take(parse(kind, data), NOW)
        assert (run.progress().state, counts(records)) == ("aborted", [0, 0, 0])


def test_pauses_count_only_for_running_jobs_that_the_rollout_moved() -> None:
    moves = [replace(m, dead=True, source=replace(m.source, state_from="shadow")) for m in PLAN.moves]
    others = (replace(PLAN, standing=True), replace(PLAN, moves=moves))
    for records in (begun(who="ann"), begun(stage=""), *map(begun, others)):
        records.take(parse("step", {"run": "r1", **RESULTS["long_pauses"]}), NOW)
        assert counts(records) == [0, 0, 0]


@pytest.mark.parametrize(
    ("job", "after_s", "count"), [("lm", 9, 1), ("x", 9, 0), ("lm", SPIKE_WITHIN_S + 1, 0)]
)
def test_a_loss_spike_counts_soon_after_its_jobs_cutover(job: str, after_s: float, count: int) -> None:
    records, spike = begun(), {"kind": "loss_spike", "job": job, "why": ["up"]}
    records.take(parse("finding", spike), NOW)
    records.take(parse("step", {"run": "r1", "step": "cut", "state": "started"}), NOW)
    assert counts(records) == [0, 0, 0]
    records.take(parse("finding", spike), NOW + after_s)
    assert counts(records) == [0, 0, count]


@pytest.fixture
def tripped(tmp_path: Path) -> Iterator[Any]:
    """A controller's state with a real journal, just after a bad loss."""
    checks = dict.fromkeys(("refresh", "may_act", "config_and_journal"), lambda: None)
    made: Any = SimpleNamespace(
        state=JournalState(Home.at(tmp_path), "a"), policy=ALL, read_only="", config_error="", **checks
    )
    made.clock = made.state.clock
    made.files = made.checks = made
    journal_rollout(made)
    made.state.write(parse("plan", {"plan": msgspec.to_builtins(PLAN)}))
    made.state.write(parse("gate", GATE))
    made.state.write(parse("step", {**GATE, **RESULTS["bad_losses"]}))
    yield made
    made.state.close()


@pytest.mark.parametrize("crash_at", ["audit", "incident"])
def test_it_trips_once_wherever_the_controller_dies(tripped: Any, tmp_path: Path, crash_at: str) -> None:
    write = tripped.state.write

    def fails(record: RecordData) -> None:
        if crash_at == record.KIND:
            raise Refused("disk-full", "full")
        write(record)

    tripped.state.write = fails
    with pytest.raises(Refused):
        journal_rollout(tripped)
    for _ in range(2):
        assert rollout_status(tripped).state == "disarmed"
        tripped.state.close()
        tripped.state = JournalState(Home.at(tmp_path), "a")
        journal_rollout(tripped)
        assert [incident.kind for incident in tripped.state.incidents.all()] == ["auto_disarmed"]


def test_an_invalid_file_does_not_hide_a_disarming(tripped: Any) -> None:
    before, tripped.config_error = rollout_status(tripped), "policy.toml:3: a typo"
    assert rollout_status(tripped) == replace(before, state="disarmed", config_error=tripped.config_error)


def test_only_a_person_with_a_reason_rearms(tripped: Any) -> None:
    journal_rollout(tripped)
    close_incident(tripped.state, rollout_status(tripped).incident, "seen")
    lenient = replace(ALL, rollout=Rollout(stage="all", bad_losses_max=9))
    for policy in (lenient, Policy(), Policy(auto=True), ALL):
        tripped.policy = policy
        journal_rollout(tripped)
        assert rollout_status(tripped).state == "disarmed"
    for wrong in ({"who": POLICY}, {"who": " "}, {"reason": " "}, {"yes": False}):
        with pytest.raises(Refused):
            rearm(tripped, replace(ANN, **wrong))
    assert rearm(tripped, ANN).state == "armed"
    with pytest.raises(Refused, match="has not disarmed"):
        rearm(tripped, ANN)
    assert len(tripped.state.incidents.all()) == 1


def test_no_checkpoint_is_restored_while_disarmed(
    tmp_path: Path, tripped: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    restored = []

    async def restore(_: Any, request: Any) -> None:
        restored.append(request.name)

    monkeypatch.setattr(checkpoints.restore, "restore", restore)
    shards = [SimpleNamespace(order=SimpleNamespace(escrow=""))]
    stored = SimpleNamespace(
        id="c", abandoned=False, is_final=False, tiers=[1], tenant="default", shards=shards
    )
    tripped.home = SimpleNamespace(trust=tmp_path)
    monkeypatch.setattr(checkpoints, "named", lambda *_: [stored])
    monkeypatch.setattr(checkpoints, "reason_unusable", lambda *_: "")
    tripped.nodes = fleet(
        **{f"n{n + 1}": {"ranks": [rank(n, protection=Protection(resuming=True))]} for n in range(3)}
    )
    tripped.catalogs = tripped.tenancy = None
    manager, seq = checkpoints.CheckpointManager(tripped), tripped.state.seq
    for _ in range(2):
        asyncio.run(manager._restore_if_armed("lm", SimpleNamespace(checkpoints=[stored])))
    assert (restored, tripped.state.seq) == ([], seq + 1), "one note says why"
    rearm(tripped, ANN)
    asyncio.run(manager._restore_if_armed("lm", SimpleNamespace(checkpoints=[stored])))
    assert restored == ["c"]


def test_a_smaller_job_waits_for_its_checkpoint_while_killed_ranks_are_still_listed() -> None:
    killed = replace(rank(1), session="killed", state="standing", connected=False)
    new = replace(rank(0, protection=Protection(resuming=True)), world_size=1)
    assert checkpoints._progress_of([fleet(n1={"ranks": [killed, new]})["n1"]])[1] == {"lm"}


def test_a_job_is_news_once_all_its_ranks_wait_for_a_checkpoint() -> None:
    ranks = [rank(n, protection=Protection(resuming=True)) for n in range(3)]
    late = [*ranks[:2], replace(ranks[2], state="standing")]
    before, after = (checkpoints._progress_of([fleet(n1={"ranks": one})["n1"]]) for one in (late, ranks))
    assert (list(before[0]), list(after[0])) == ([], ["lm"])


def test_a_missing_checkpoint_is_an_error_unless_a_node_may_hide_it(tripped: Any) -> None:
    tripped.nodes = fleet(
        **{f"n{n + 1}": {"ranks": [rank(n, protection=Protection(resuming=True))]} for n in range(3)}
    )
    tripped.catalogs = tripped.tenancy = None
    manager, seq = checkpoints.CheckpointManager(tripped), tripped.state.seq
    asyncio.run(manager._restore_if_armed("lm", Catalog([], [], ["n4 does not answer"])))
    assert tripped.state.seq == seq + 1, "one note says why"
    with pytest.raises(Refused, match="no checkpoint lm was found"):
        asyncio.run(manager._restore_if_armed("lm", Catalog([], [], [])))


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("share = 0.2", "missing key 'stage'"),
        ('stage = "Canary"', "did you mean 'canary'"),
        ('stage = "canary"\ncanary_jobs = []', "needs jobs"),
        ('stage = "share"\nshare = 10', "at most 1"),
        ('stage = "share"\nshare = nan', "at most 1"),
        ('stage = "all"\npause_max_s = "2m"', "arms nothing without auto"),
        ('stage = "all"\nwindow_swaps = 1', "failed_swaps_max can never trip"),
    ],
)
def test_mistakes_in_the_table_are_named(tmp_path: Path, text: str, problem: str) -> None:
    home = Home.at(tmp_path)
    home.policy_file.write_text(f"[rollout]\n{text}\n")
    try:
        said = " ".join(check_policy(home)[1])
    except ConfigError as error:
        said = str(error)
    assert problem in said
    assert "policy.toml, line" in said
