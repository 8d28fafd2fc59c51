"""Each handover state machine alone: deadlines, messages, records. Interleavings: test_protocol_model.py."""

import ast
import json
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

import gridagent.train.handover.protocol as transaction
from gridagent.train.handover import events as ev
from gridagent.train.handover import messages as ms
from gridagent.train.handover.events import Phase
from gridagent.train.handover.messages import DecisionRecord, Party, Plan, TransactionError, fold_records
from gridagent.train.handover.protocol import Coordinator, Member

SURVIVOR, SOURCE, TARGET = Party("survivor", 0), Party("source", 1), Party("target", 1)


def plan(*members: Party, **changes: Any) -> Plan:
    bounds: dict[str, Any] = {"arm_deadline_s": 20.0, "cut_deadline_s": 10.0, "resume_deadline_s": 5.0}
    given = {"handover": "h", "epoch_from": 4, "lead_steps": 3, **bounds, **changes}
    return Plan(members=members or (SURVIVOR, SOURCE, TARGET), **given)


def member(party: Party, *events: ev.MemberEvent) -> Member:
    made = Member(plan(), party)
    for event in events:
        made.on(event, 100.0)
    return made


ARM = ev.Received(ms.Arm("h", 13), begun=9)
GO = ev.Received(ms.Go("h"))
COMMIT = ev.Received(ms.Commit("h", 5, ((1, "target:1"),)))


# --------------------------------------------------------------------------------------------------
# Plan


@pytest.mark.parametrize(
    ("members", "changes"),
    [
        ((SOURCE, TARGET), {}),
        ((SURVIVOR, SOURCE), {}),
        ((SURVIVOR, SOURCE, Party("target", 2)), {}),
        ((SURVIVOR, SOURCE, TARGET, TARGET), {}),
        ((SURVIVOR, Party("source", 0), Party("target", 0)), {}),
        ((SURVIVOR, SOURCE, TARGET, Party("spectator", 3)), {}),
        ((), {"lead_steps": 0}),
        ((), {"arm_deadline_s": 0.0}),
        ((), {"cut_deadline_s": -1.0}),
    ],
)
def test_an_invalid_plan_is_refused(members: tuple[Party, ...], changes: dict[str, Any]) -> None:
    with pytest.raises(TransactionError):
        plan(*members, **changes)


def test_an_unknown_party_is_refused() -> None:
    with pytest.raises(TransactionError):
        Member(plan(), Party("target", 7))
    with pytest.raises(TransactionError):
        Coordinator(plan()).on(ev.Received(ms.Armed("h"), "survivor:7"), 0.0)


# --------------------------------------------------------------------------------------------------
# Deadlines and single rules


def test_boundary_is_lead_steps_ahead_and_the_stop_is_set_before_armed_is_sent() -> None:
    sends = Coordinator(plan()).on(ev.Start(10), 0.0)
    assert {send.msg for send in sends if isinstance(send, ev.Send)} == {ms.Arm("h", 13)}
    assert member(SURVIVOR).on(ARM, 0.0) == [ev.StopAt(13), ev.Send(ms.Armed("h"))]
    assert member(TARGET).on(ARM, 0.0) == [ev.Send(ms.Armed("h"))]


@pytest.mark.parametrize(("begun", "late"), [(9, False), (12, False), (13, True), (14, True)])
def test_a_member_that_began_the_boundary_step_is_too_late(begun: int, late: bool) -> None:
    armed = member(SURVIVOR)
    sends = [
        e.msg for e in armed.on(ev.Received(ms.Arm("h", 13), begun=begun), 0.0) if isinstance(e, ev.Send)
    ]
    assert isinstance(sends[0], ms.TooLate if late else ms.Armed)
    assert armed.phase == (Phase.LEFT if late else Phase.ARMED)


def test_earlier_steps_pass_and_a_later_one_leaves() -> None:
    running = member(SURVIVOR, ARM, GO)
    assert running.on(ev.ReachedBoundary(12), 0.0) == []
    effects = running.on(ev.ReachedBoundary(14), 0.0)
    assert isinstance(effects[0], ev.Send)
    assert isinstance(effects[0].msg, ms.TooLate)
    assert effects[1] == ev.ContinueOld(13)


@pytest.mark.parametrize(
    ("party", "events", "due_s"),
    [
        (SURVIVOR, (), None),
        (SURVIVOR, (ARM,), 120.0),
        (SURVIVOR, (ARM, GO), 120.0),
        (SURVIVOR, (ARM, GO, ev.ReachedBoundary(13)), 115.0),
        (SURVIVOR, (ARM, GO, ev.ReachedBoundary(13), COMMIT), 110.0),
        (SURVIVOR, (ARM, GO, ev.ReachedBoundary(13), COMMIT, ev.GatherDone()), 110.0),
        (SOURCE, (ARM, GO, ev.ReachedBoundary(13), COMMIT), 110.0),
        (SOURCE, (ARM, GO, ev.ReachedBoundary(13), COMMIT, ev.Received(ms.Run("h"))), None),
        (TARGET, (ARM, GO), 135.0),
        (TARGET, (ARM, GO, ev.RestoreDone("d"), COMMIT), 110.0),
    ],
)
def test_deadlines_of_a_member(party: Party, events: tuple[ev.MemberEvent, ...], due_s: float | None) -> None:
    assert member(party, *events).deadline() == due_s


def test_deadlines_of_the_coordinator() -> None:
    coordinator = Coordinator(plan())
    coordinator.on(ev.Start(10), 0.0)
    assert coordinator.deadline() == 20.0
    for party in coordinator.plan.roles:
        coordinator.on(ev.Received(ms.Armed("h"), party), 1.0)
    coordinator.on(ev.Received(ms.AtBoundary("h", 13), "source:1"), 15.0)
    assert coordinator.deadline() == 20.0, (
        "the cutover may not outlast the arm deadline while a rank is missing"
    )
    coordinator.on(ev.Received(ms.AtBoundary("h", 13), "survivor:0"), 16.0)
    assert coordinator.deadline() == 25.0, "the cutover deadline counts from the first rank at S"
    coordinator.on(ev.Received(ms.Captured("h", "d"), "source:1"), 17.0)
    written = coordinator.on(ev.Received(ms.Restored("h", "d"), "target:1"), 17.0)
    assert isinstance(written[0], ev.Record)
    assert coordinator.deadline() is None, "a record that is being written cannot time out"
    coordinator.on(ev.Recorded(written[0].entry), 18.0)
    assert coordinator.deadline() == 23.0


def test_a_tick_before_the_deadline_changes_nothing() -> None:
    armed = member(SURVIVOR, ARM)
    assert armed.on(ev.Tick(), 119.9) == []
    assert armed.phase == Phase.ARMED


def test_messages_of_another_handover_are_ignored() -> None:
    armed = member(SURVIVOR, ARM)
    assert armed.on(ev.Received(ms.Abort("other", "-")), 0.0) == []
    coordinator = Coordinator(plan())
    coordinator.on(ev.Start(10), 0.0)
    assert coordinator.on(ev.Received(ms.TooLate("other", "-"), "source:1"), 0.0) == []
    assert coordinator.phase == Phase.ARMED


@pytest.mark.parametrize(
    ("party", "msg"),
    [
        ("survivor:0", ms.Captured("h", "d")),
        ("source:1", ms.Restored("h", "d")),
        ("target:1", ms.AtBoundary("h", 13)),
        ("survivor:0", ms.AtBoundary("h", 12)),
        ("survivor:0", ms.Go("h")),
    ],
)
def test_a_message_that_is_invalid_for_its_sender_aborts(party: str, msg: ms.Message) -> None:
    coordinator = Coordinator(plan())
    coordinator.on(ev.Start(10), 0.0)
    effects = coordinator.on(ev.Received(msg, party), 0.0)
    assert [e.entry.kind for e in effects if isinstance(e, ev.Record)] == ["abort"]


def test_a_capture_that_finishes_twice_is_reported_once() -> None:
    source = member(SOURCE, ARM, GO, ev.ReachedBoundary(13))
    assert source.on(ev.CaptureDone("d"), 0.0) == [ev.Send(ms.Captured("h", "d"))]
    assert source.on(ev.CaptureDone("e"), 0.0) == []


# --------------------------------------------------------------------------------------------------
# Messages on the wire

TEXT = st.text(max_size=8)
COUNT = st.integers(-1, 2**63 - 1)
OWNERS = st.dictionaries(st.integers(0, 99), TEXT, max_size=3).map(lambda d: tuple(sorted(d.items())))
LINES = st.lists(TEXT, max_size=3).map(tuple)
MESSAGES = st.one_of(
    *(st.builds(kind, TEXT) for kind in (ms.Go, ms.Run, ms.Armed)),
    *(st.builds(kind, TEXT, TEXT) for kind in (ms.Abort, ms.Dead, ms.TooLate, ms.NotReady)),
    *(st.builds(kind, TEXT, TEXT) for kind in (ms.Captured, ms.Restored)),
    *(st.builds(kind, TEXT, COUNT) for kind in (ms.Arm, ms.AtBoundary, ms.Ready, ms.Return)),
    st.builds(ms.Commit, TEXT, COUNT, OWNERS),
    st.builds(ms.Failed, TEXT, LINES),
    st.builds(DecisionRecord, TEXT, TEXT, COUNT, COUNT, TEXT, LINES, OWNERS),
)
JSON = st.recursive(
    st.none() | st.booleans() | COUNT | st.floats(allow_nan=False) | TEXT,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXT, inner, max_size=3),
    max_leaves=6,
)


@given(MESSAGES)
def test_a_message_survives_json(msg: ms.Message) -> None:
    assert ms.from_wire(json.loads(json.dumps(ms.to_wire(msg)))) == msg


@given(MESSAGES, st.data())
def test_a_message_with_one_wrong_field_is_refused(msg: ms.Message, data: st.DataObject) -> None:
    wire = ms.to_wire(msg)
    name = data.draw(st.sampled_from(sorted(wire)))
    value = data.draw(JSON)
    try:
        read = ms.from_wire({**wire, name: value})
    except TransactionError:
        pass
    else:
        assert ms.to_wire(read) == {**wire, name: value}, "an accepted message must round-trip exactly"
    with pytest.raises(TransactionError):
        ms.from_wire({key: kept for key, kept in wire.items() if key != name})
    with pytest.raises(TransactionError):
        ms.from_wire({**wire, "more": value})


@given(JSON)
def test_garbage_is_refused(garbage: Any) -> None:
    with pytest.raises(TransactionError):
        ms.from_wire(garbage)


# --------------------------------------------------------------------------------------------------
# Records


def entry(kind: str, epoch: int = 4, reason: str = "") -> DecisionRecord:
    return DecisionRecord("h", kind, epoch, 13, reason, (), ())


@pytest.mark.parametrize(
    ("entries", "outcome", "epoch"),
    [
        ([], "abort", 4),
        ([entry("abort")], "abort", 4),
        ([entry("commit", 5)], "dead", ms.NO_GENERATION),
        ([entry("commit", 5), entry("run", 5)], "commit", 5),
        ([entry("commit", 5), entry("return", 6)], "returned", 6),
        ([entry("commit", 5), entry("dead", -1)], "dead", ms.NO_GENERATION),
        ([entry("abort"), entry("commit", 5)], "abort", 4),
        ([entry("commit", 5), entry("run", 5), entry("return", 6)], "commit", 5),
    ],
)
def test_records_determine_outcome_and_generation(
    entries: list[DecisionRecord], outcome: str, epoch: int
) -> None:
    report = fold_records(entries, 4)
    assert (report.outcome, report.epoch) == (outcome, epoch)


@pytest.mark.parametrize(
    "entries", [[entry("run")], [entry("abort"), entry("run")], [entry("commit"), entry("maybe")]]
)
def test_records_out_of_order_are_refused(entries: list[DecisionRecord]) -> None:
    with pytest.raises(TransactionError):
        fold_records(entries, 4)


def test_the_state_machines_import_no_io_modules() -> None:
    allowed = {"collections", "dataclasses", "enum", "functools", "typing", "gridagent"}
    folder = Path(transaction.__file__).parent
    imported = set()
    machines = ("protocol", "events", "messages")
    for path in (folder / f"{name}.py" for name in machines):
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.ImportFrom):
                imported.add(node.module or "")
            elif isinstance(node, ast.Import):
                imported |= {alias.name for alias in node.names}
    assert {name.partition(".")[0] for name in imported} <= allowed
    inside = {name for name in imported if name.startswith("gridagent")}
    pure = {"gridagent.errors", "gridagent.wire.deadlines", "gridagent.wire.parties"}
    assert inside <= {*pure, *(f"gridagent.train.handover.{name}" for name in machines)}
