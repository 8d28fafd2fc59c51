"""Node streams: batches, cursors and lag."""

import asyncio
import random
import threading
import time
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest

from gridagent.common.clock import SYSTEM_CLOCK
from gridagent.wire import StreamRecord
from gridagent.wire.batches import Packer, Unpacked, Unpacker
from gridctl.config.files import FleetNode
from gridctl.control.fleet.polling.cursors import Cursor, CursorFile, first_position, load_cursors
from gridctl.control.fleet.polling.lag import TICK_S, TURNS, Lag
from gridctl.control.fleet.polling.poller import Poll
from gridctl.control.fleet.polling.streams import SLICE_S, Backlog, NodeStreams
from gridctl.detect.standing import Standing
from gridctl.detect.watchdog import Watch
from gridctl.errors import Refused
from gridctl.model.fleet import state_of
from gridctl.ports.agents import AgentTimeout
from gridctl.rules.tables import builtin
from support.samples.runbook_world import node, status

RECORDS = 200
XID = "NVRM: Xid (PCI:0000:1b:00): 79, pid=3, name=a, GPU has fallen off the bus."


def record(seq: int, kind: str = "beat", boot: str = "b", **v: Any) -> StreamRecord:
    return StreamRecord(seq=seq, boot=boot, t_unix_s=float(seq), node="n1", kind=kind, v=v)


def sample(seq: int, device: str = "gpu:0", **values: Any) -> StreamRecord:
    return record(seq, "sample", device=device, v=values)


def through(records: list[StreamRecord], thin_until: int = 0, *, shed: bool = False) -> list[StreamRecord]:
    packer, unpacker, found = Packer(thin_until), Unpacker("n1"), []
    for one in records:
        packer.add(one)
        if one.seq % 7 == 0 or one is records[-1]:
            found += unpacker.unpack(packer.line(0.0), shed=shed).records
    return found


@pytest.mark.parametrize("seed", range(10))
def test_batches_change_no_record_and_thinning_loses_no_event(seed: int) -> None:
    pick, records = random.Random(seed).choice, []
    for seq in range(1, 400):
        values = {
            name: pick([0, 0, 1, 1.0, True, None, "N/A", [2]]) for name in pick(["abc", "ba", "ab", ""])
        }
        about = pick([{}, {}, {}, {"pci": pick("xy")}, {"v": None}, {"device": [1]}])
        v = {"device": pick(["gpu:0", "gpu:1"]), "v": values} | about
        records.append(record(seq, pick(["sample"] * 5 + ["log", "beat", ""]), f"b{seq // 150}", **v))
    assert msgspec.json.encode(through(records)) == msgspec.json.encode(records)
    for fewer in (through(records, 300), through(records, shed=True)):
        assert len(fewer) < len(records)
        assert all(one == records[one.seq - 1] for one in fewer)
        assert [r for r in fewer if r.kind == "log"] == [r for r in records if r.kind == "log"]


def test_a_steady_metric_that_changes_is_never_left_out_nor_its_return() -> None:
    records = [sample(seq, temp_c=seq, lost=int(seq == 55)) for seq in range(1, 100)]
    assert [r.seq for r in through(records, 100)] == [1, 2, 3, 55, 56]
    assert {55, 56} < {r.seq for r in through(records, shed=True)}


def test_a_status_is_sent_as_its_changes() -> None:
    packer, unpacker = Packer(), Unpacker("n1")
    for sent in (status("n1"), status("n1", cordoned=True), status("n1")):
        line = packer.line(0.0, sent).replace(b'"status":{', b'"status":{"of_a_newer_agent":1,')
        assert unpacker.unpack(line).status == sent
    assert b"serial" not in line


class Site:
    """One agent, all of whose records are there at once, and a detection that notes when it is restored."""

    def __init__(self) -> None:
        self.rereading: set[str] = set()
        self.fed: list[int] = []
        self.turns: set[int] = set()
        self.restored_after: list[int] = []

    async def stream(self, *_: object) -> AsyncIterator[Unpacked]:
        yield Unpacked([record(seq) for seq in range(1, RECORDS + 1)], RECORDS)

    def standing(self, node: str) -> Standing:
        return Standing()

    def restore(self, node: str, standing: Standing) -> None:
        self.restored_after.append(len(self.fed))

    async def follow(self: Any, work: Callable[[], object] = int, **stored: Cursor) -> dict[str, Cursor]:
        def feed(one: StreamRecord) -> None:
            self.fed.append(one.seq)
            work()

        streams = NodeStreams(self, feed, Poll(self), self, stored, lambda *_: None)
        streams.sync({"n1": node(status("n1", stream_seq=RECORDS))})
        while streams.seqs != {"n1": RECORDS}:
            self.turns.add(len(self.fed))
            await asyncio.sleep(0)
        await streams.close()
        return streams.cursors()


def test_a_busy_stream_yields_to_other_tasks() -> None:
    site = Site()
    assert asyncio.run(site.follow(lambda: threading.Event().wait(0.002)))["n1"].seq == RECORDS
    assert site.fed == list(range(1, RECORDS + 1))
    assert len(site.turns) > 3


@pytest.mark.parametrize(("t_unix_s", "known"), [(50.0, 50), (0.5, 0)])
def test_the_records_of_a_new_spool_are_not_taken_as_known(t_unix_s: float, known: int) -> None:
    site = Site()
    asyncio.run(site.follow(n1=Cursor(50, t_unix_s, Standing())))
    assert site.restored_after == [known]


def test_a_cursor_stays_before_a_record_that_could_not_be_journaled() -> None:
    def refuse() -> None:
        raise Refused("journal", "the disk is full")

    assert asyncio.run(Site().follow(refuse, n1=Cursor(5, 5.0, Standing())))["n1"].seq == 5


@pytest.mark.parametrize("newest", [10**6, 10**8])
def test_a_start_reads_all_events_since_the_cursor_and_few_samples(newest: int) -> None:
    position = first_position(Cursor(10**6, 0.0, Standing()), newest, nodes=2500)
    assert position.after < 10**6
    assert 0 < newest - position.thin_until <= 2000


def test_cursors_that_are_damaged_or_ahead_of_the_journal_are_ignored(tmp_path: Path) -> None:
    path, cursors = tmp_path / "cursors.json", {"n1": Cursor(5, 5.0, Standing())}
    CursorFile(path, lambda: cursors, lambda: 9).save()
    assert (load_cursors(path, 9), load_cursors(path, 8)) == (cursors, {})
    path.write_bytes(path.read_bytes()[:-3])
    assert load_cursors(path, 9) == {}


def test_faults_stand_without_their_records_and_end_as_they_would_have() -> None:
    first, second = Watch(builtin()), Watch(builtin())
    records = [record(1, "log", source="kmsg", line=XID)]
    records += [sample(seq, "gpu:1", ecc_dbe_total=seq) for seq in (2, 3)]
    records += [sample(seq, "nic:a", state=int(seq == 4)) for seq in range(4, 10)]
    for one in records:
        first.feed(one)
    stored = msgspec.json.encode(first.node("n1").standing())
    assert second.node("n1").restore(msgspec.json.decode(stored, type=Standing)) == []
    later = [sample(seq, "nic:a", state=int(seq > 20)) for seq in range(10, 30)]
    counts = set()
    for one in (*later, record(30, boot="next")):
        assert second.feed(one) == first.feed(one)
        assert (second.verdict("n1"), second.findings("n1")) == (first.verdict("n1"), first.findings("n1"))
        counts.add(len(second.findings("n1")))
    assert counts == {3, 2, 0}


def test_lag_is_known_at_once_ends_by_itself_and_is_not_that_of_a_few_nodes() -> None:
    clock = [0.0]
    lag = Lag(lambda: clock[0])
    lag.turn()
    clock[0] += 30 + TICK_S
    assert (lag.lag_s, lag.unread_s) == (30, 30)
    for _ in range(TURNS + 1):
        lag.turn()
    for late, expected_s in ((10, 0), (90, 8)):
        lag.batch_ages_s.update({f"n{n}": 8.0 * (n < late) for n in range(100)})
        lag.turn()
        assert (lag.lag_s, lag.unread_s) == (expected_s, expected_s)


def test_only_the_part_of_a_long_halt_that_lies_within_a_span_counts() -> None:
    clock = [0.0]
    lag = Lag(lambda: clock[0])
    lag.turn()
    clock[0] += 30 + TICK_S
    assert (lag.halted_s(100), lag.halted_s(10)) == (30, 10)
    for _ in range(2):
        lag.turn()
        clock[0] += 4
    assert (lag.halted_s(100), lag.halted_s(10), lag.halted_s(8)) == (30, 2, 0)


@pytest.mark.parametrize(("stall_s", "state"), [(0, "unreachable"), (9, "unknown")])
def test_a_timeout_during_the_controllers_own_stall_is_not_the_nodes(stall_s: int, state: str) -> None:
    clock = [0.0]

    class Agents:
        async def status(self, url: str) -> None:
            clock[0] += stall_s
            raise AgentTimeout("timed out")

    async def main(agents: Any) -> None:
        poll = Poll(agents)
        poll.lag = Lag(lambda: clock[0])
        poll.set_members([FleetNode(name="n1", url="https://n1")])
        assert state_of((await poll.poll_now({"n1"}))["n1"]) == state
        await poll.close()

    asyncio.run(main(Agents()))


def work_for(duration_s: float) -> None:
    until_s = time.monotonic() + duration_s
    while time.monotonic() <= until_s:
        pass


def test_the_backlog_knows_how_long_its_oldest_work_has_waited_and_events_go_before_it() -> None:
    async def main() -> list[str]:
        backlog, done = Backlog(SYSTEM_CLOCK), []

        def routine(name: str) -> None:
            work_for(SLICE_S)
            done.append(name)

        for number in range(50):
            backlog.add(f"n{number}", partial(routine, f"n{number}"))
        work_for(0.02)
        assert backlog.waited_s() >= 0.02
        asyncio.get_running_loop().call_soon(done.append, "event")
        while len(done) <= 50:
            await asyncio.sleep(0)
        assert backlog.waited_s() == 0
        return done

    assert asyncio.run(main())[:3] == ["n0", "event", "n1"]
