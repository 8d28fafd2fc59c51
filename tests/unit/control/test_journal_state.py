"""The state that the controller rebuilds from its journal and reads from its files."""

import asyncio
import resource
from pathlib import Path

import msgspec
import pytest

from gridagent.common.journal import Record, read
from gridagent.wire import StreamRecord
from gridctl.config.files import load_fleet, load_policy
from gridctl.control.fleet.polling.step_cache import STEPS_MAX, StepLog
from gridctl.errors import ConfigError, GridctlError, Refused
from gridctl.home import Home
from gridctl.journal.state import JournalState, close_incident
from gridctl.model.fleet import Sample
from gridctl.model.health.device_cache import DEVICES_MAX, DeviceLog
from gridctl.model.policy import Policy
from gridctl.model.records import FreezeAudit, RelayAudit, parse
from gridctl.runbook.engine.events import Started
from support.samples.runbook_world import FakeFleet, fleet, plan_for

PLAN = plan_for(fleet())


@pytest.fixture
def home(tmp_path: Path) -> Home:
    return Home.at(tmp_path)


def filled(home: Home, records: int = 10**9) -> JournalState:
    """Return a journal state with a whole swap, or only its first records."""
    ledger = JournalState(home, "ann-1")
    about = {"incident": "i1", "state": "open", "kind": "manual", "node": "n2", "job": "lm", "title": "t"}
    ledger.write(parse("incident", about))
    ledger.write(parse("plan", {"incident": "i1", "plan": msgspec.to_builtins(PLAN)}))
    world = FakeFleet(PLAN)
    world.drive(Started("ann"))
    for kind, data in world.journal[:records]:
        ledger.write(parse(kind, data))
    return ledger


def test_another_process_reads_the_same_out_of_the_journal(home: Home) -> None:
    ledger = filled(home)
    before = ledger.run("r1"), ledger.plan("p1"), ledger.incident("i1")
    ledger.close()
    again = JournalState(home, "ann-1")
    assert (again.run("r1"), again.plan("p1"), again.incident("i1")) == before
    run = before[0]
    assert (run.state, run.who, run.plan, {step.state for step in run.steps}) == (
        "done",
        "ann",
        "p1",
        {"done"},
    )
    assert all(0 < step.started_unix_s <= step.ended_unix_s for step in run.steps)
    assert run.started_unix_s <= run.ended_unix_s
    assert again.open_plan("i1", PLAN.created_unix_s) is None
    close_incident(again, "i1", "run r1 is done")
    close_incident(again, "i1", "and again")
    assert (again.incident("i1").state, again.incident("i1").timeline[-1].what) == (
        "closed",
        "incident closed: run r1 is done",
    )
    again.close()


def test_an_incident_whose_plans_were_never_applied_is_forgotten(home: Home) -> None:
    expiry = PLAN.expires_unix_s
    ledger = filled(home, 0)
    assert ledger.incidents.abandoned(expiry - 1, ledger.plans) == []
    later = msgspec.structs.replace(PLAN, id="p2", expires_unix_s=expiry + 100)
    ledger.write(parse("plan", {"incident": "i1", "plan": msgspec.to_builtins(later)}))
    assert ledger.incidents.abandoned(expiry + 1, ledger.plans) == [], "a newer plan can still be applied"
    assert [found.id for found in ledger.incidents.abandoned(expiry + 100, ledger.plans)] == ["i1"]
    assert ledger.incidents.open_for("n2", "lm") is not None
    assert ledger.incidents.open_for("n2", "other") is None
    close_incident(ledger, "i1", "expired")
    assert ledger.incidents.abandoned(expiry + 100, ledger.plans) == []
    assert ledger.incidents.open_for("n2", "lm") is None
    ledger.close()
    started = filled(Home.at(home.state / "started"))
    assert started.incidents.abandoned(expiry + 1, started.plans) == [], "one that was applied has its run"
    started.close()


def test_a_changed_journal_is_noticed(home: Home) -> None:
    ledger = filled(home)
    assert ledger.damage == ""
    ledger.close()
    (segment,) = home.journal.glob("*.jsonl")
    lines = segment.read_bytes().splitlines(keepends=True)
    lines[3] = lines[3].replace(b'"actor":"ann-1"', b'"actor":"eve-1"')
    segment.write_bytes(b"".join(lines))
    again = JournalState(home, "ann-1")
    assert "record 4" in again.damage
    again.close()


@pytest.mark.parametrize("damage", [b"", b"{}\n", b"no record\n", b"another form"])
def test_what_is_left_of_a_damaged_journal_is_shown(home: Home, damage: bytes) -> None:
    filled(home).close()
    (segment,) = home.journal.glob("*.jsonl")
    lines = segment.read_bytes().splitlines(keepends=True)
    for number in range(len(lines) - 1):
        form = msgspec.json.decode(lines[number]) | {"data": {"run": 1, "incident": "i1", "plan": "p1"}}
        put = msgspec.json.encode(form) + b"\n" if damage == b"another form" else damage
        segment.write_bytes(b"".join([*lines[:number], put, *lines[number + 1 :]]))
        ledger = JournalState(home, "ann-1")
        assert f"record {number + 1}" in ledger.damage
        assert len(ledger.plans) == (number != 1)
        assert len(ledger.all_runs()) <= 1
        ledger.incidents.abandoned(1e12, ledger.plans)
        ledger.open_plan("i1", PLAN.created_unix_s)
        ledger.transfer_outcomes()
        assert asyncio.run(first_event(ledger)).seq >= 1
        ledger.close()


async def first_event(ledger: JournalState) -> Record:
    return await anext(ledger.events(0))


def test_a_run_without_a_driver_is_interrupted(home: Home) -> None:
    ledger = filled(home, 9)
    assert ledger.run("r1").state == "interrupted"
    ledger.driven.add("r1")
    assert ledger.run("r1").state == "running"
    ledger.close()


def test_unknown_names_are_refused(home: Home) -> None:
    ledger = JournalState(home, "ann-1")
    for call, code in (
        (ledger.run, "unknown-run"),
        (ledger.plan, "unknown-plan"),
        (ledger.incident, "unknown-incident"),
    ):
        with pytest.raises(Refused) as caught:
            call("x")
        assert caught.value.code == code
    ledger.close()


def test_a_journal_has_one_writer(home: Home) -> None:
    ledger = JournalState(home, "ann-1")
    with pytest.raises(GridctlError, match="being written by process"):
        JournalState(home, "bob-1")
    ledger.close()


def test_a_freeze_and_the_nodes_it_missed_are_remembered(home: Home) -> None:
    ledger = JournalState(home, "ann-1")
    ledger.write(parse("audit", {"what": "freeze", "scope": "fleet", "who": "ann", "reason": "r"}))
    ledger.write(parse("audit", {"what": "relayed", "scope": "fleet", "missed": ["n3"]}))
    ledger.close()
    again = JournalState(home, "ann-1")
    assert (again.freezes["fleet"].what, again.missed) == ("freeze", {"fleet": {"n3"}})
    again.write(parse("audit", {"what": "thaw", "scope": "fleet", "who": "ann", "reason": "r"}))
    assert again.freezes["fleet"].what == "thaw"
    again.close()


def test_a_freeze_that_cannot_be_written_is_in_force_and_written_before_anything_else(home: Home) -> None:
    ledger = JournalState(home, "ann-1")
    ledger.write(parse("note", {"text": "before"}))
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, limits[1]))
    try:
        ledger.write_or_defer(FreezeAudit(what="freeze", scope="fleet", who="ann", reason="r"))
        ledger.write_or_defer(RelayAudit(what="relayed", scope="fleet", missed=["n3"], refused=[]))
        with pytest.raises(Refused):
            ledger.write(parse("note", {"text": "lost"}))
        with pytest.raises(Refused):
            ledger.flush_unwritten()
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert (ledger.freezes["fleet"].what, ledger.missed) == ("freeze", {"fleet": {"n3"}})
    ledger.write(parse("note", {"text": "after"}))
    assert ledger.unwritten == []
    ledger.close()
    written = [record.data.get("what", record.data.get("text")) for record in read(home.journal)]
    assert written == ["before", "freeze", "relayed", "after"]


def test_events_stream_from_any_position_and_follow_new_records(home: Home) -> None:
    async def streamed() -> list[int]:
        ledger = filled(home, 3)
        seen: list[int] = []

        async def listen() -> None:
            async for record in ledger.events(2):
                seen.append(record.seq)
                if len(seen) == 4:
                    return

        listener = asyncio.create_task(listen())
        await asyncio.sleep(0)
        ledger.write(parse("note", {"text": "late"}))
        await asyncio.wait_for(listener, 60)
        ledger.close()
        return seen

    assert asyncio.run(streamed()) == [3, 4, 5, 6]


def test_the_newest_steps_are_kept_per_generation() -> None:
    log = StepLog()
    for step in range(STEPS_MAX + 5):
        v = {
            "job": "lm",
            "rank": 1,
            "epoch": int(step >= STEPS_MAX),
            "step": step,
            "loss": 1.0,
            "step_s": 0.1,
        }
        log.feed(StreamRecord(seq=step + 1, boot="b", t_unix_s=1.0, node="n2", kind="progress", v=v))
    log.feed(StreamRecord(seq=9999, boot="b", t_unix_s=1.0, node="n2", kind="beat"))
    assert [e.step for e in log.after("lm", [1], 1)[1]] == list(range(STEPS_MAX, STEPS_MAX + 5))
    assert [e.step for e in log.before("lm", [1], 1, 3)[1]] == [STEPS_MAX - 3, STEPS_MAX - 2, STEPS_MAX - 1]
    assert log.after("lm", [0], 1) == {0: []}


FLEET = '[fleet]\nname = "f"\n[[node]]\nname = "n1"\nurl = "https://h:1"\n'


def test_files_are_checked_and_named(home: Home) -> None:
    with pytest.raises(ConfigError, match=r"fleet.toml is missing: run `gridctl init` first"):
        load_fleet(home)
    home.fleet_file.write_text(FLEET)
    assert [node.name for node in load_fleet(home).node] == ["n1"]
    home.fleet_file.write_text(FLEET + '[[node]]\nname = "n1"\nurl = "https://h:2"\n')
    with pytest.raises(ConfigError, match="duplicate node n1"):
        load_fleet(home)
    assert load_policy(home) == Policy()
    home.policy_file.write_text("require_same_rack = true\n")
    assert load_policy(home).require_same_rack
    for wrong in ("requires_same_rack = true\n", "watch_steps = 'many'\n", "=\n"):
        home.policy_file.write_text(wrong)
        with pytest.raises(ConfigError, match=r"policy\.toml"):
            load_policy(home)


def test_a_home_follows_the_environment(tmp_path: Path) -> None:
    assert Home.find({"GRIDCTL_HOME": str(tmp_path)}) == Home.at(tmp_path)
    found = Home.find({"HOME": "/h", "XDG_STATE_HOME": "/s"})
    assert (found.fleet_file, found.journal) == (
        Path("/h/.config/gridctl/fleet.toml"),
        Path("/s/gridctl/journal"),
    )
    with pytest.raises(ConfigError, match="too long for a Unix socket"):
        _ = Home.at(tmp_path / ("x" * 100)).socket


def test_the_newest_sample_of_each_device_is_kept_and_a_node_cannot_fill_the_memory() -> None:
    log = DeviceLog()

    def feed(t_unix_s: float, device: object, values: object, kind: str = "sample") -> None:
        v = {"device": device, "v": values}
        log.feed(StreamRecord(seq=1, boot="b", t_unix_s=t_unix_s, node="n1", kind=kind, v=v))

    feed(1.0, "gpu:0", {"lost": 0})
    feed(2.0, "gpu:0", {"lost": 1})
    feed(3.0, "gpu:0", {"lost": 2}, kind="log")
    feed(3.0, ["gpu:0"], {})
    feed(3.0, "gpu:1", None)
    assert log.samples_for("n1") == {"gpu:0": Sample(2.0, {"lost": 1})}
    assert log.samples_for("n2") == {}
    card = {"device": "gpu:0", "pci": "0000:1a:00.0", "v": {}}
    for more, about in (
        ({"uuid": "GPU-0", "serial": ""}, {"uuid": "GPU-0"}),
        ({}, {"uuid": "GPU-0"}),
        ({"pci": "0000:2a:00.0"}, {"pci": "0000:2a:00.0"}),
    ):
        v = {**card, **more}
        log.feed(StreamRecord(seq=1, boot="b", t_unix_s=3.0, node="n1", kind="sample", v=v))
        assert log.samples_for("n1")["gpu:0"].about == {"pci": "0000:1a:00.0", **about}
    for number in range(2 * DEVICES_MAX):
        feed(4.0, f"x:{number}", {})
    feed(5.0, "gpu:0", {"lost": 0})
    assert (len(log.samples_for("n1")), log.samples_for("n1")["gpu:0"].t_unix_s) == (DEVICES_MAX, 5.0)
