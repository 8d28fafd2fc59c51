"""A controller that starts from its saved state knows exactly what the whole journal would tell it."""

import os
import random
import shutil
import subprocess
import sys
import tarfile
from collections import Counter, defaultdict, deque
from contextlib import closing
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.msgpack import Ext
from msgspec.structs import replace

from gridagent.common.journal import Journal, read, segments
from gridctl.client import spawn
from gridctl.client.spawn import take_lock
from gridctl.errors import NoResponse
from gridctl.home import Home
from gridctl.journal import folded, object_graph, state_cache
from gridctl.journal.folded import RECENT_RUNS, FoldedState
from gridctl.journal.keys import RecordKeys
from gridctl.journal.state import JournalState
from gridctl.model.records import Note
from gridctl.runbook.engine.events import Started
from support.samples.runbook_world import FakeFleet, fleet, plan_for

DAY_S = 86400.0
PLAN = plan_for(fleet())
ARCHIVES = sorted((Path(__file__).parents[2] / "compatibility").glob("*/*.tar.gz"))


@pytest.fixture(autouse=True)
def _always_saved(monkeypatch):
    monkeypatch.setattr(state_cache, "UNSAVED_BYTES_MAX", 1)
    monkeypatch.setattr(os, "fsync", lambda _: None)


@pytest.fixture
def home(tmp_path):
    """Three swaps in several segments, and their cache."""
    write_swaps(made := Home.at(tmp_path), 3)
    state_cache.refresh(made)
    return made


@pytest.fixture
def taken(monkeypatch):
    """The numbers of the records that are folded from now on."""
    numbers, take = [], FoldedState.take
    monkeypatch.setattr(FoldedState, "take", lambda self, one: (numbers.append(one.seq), take(self, one)))
    return numbers


def write_swaps(home, days):
    """Journal a swap a day. The first is never finished."""
    world = FakeFleet(PLAN)
    world.drive(Started("ann"))
    for day in range(days):
        ids = {"incident": f"i{day}", "plan": f"p{day}", "run": f"r{day}"}
        plan = replace(PLAN, id=ids["plan"], incident=ids["incident"], expires_unix_s=day * DAY_S + 300)
        with Journal(home.journal, lambda day=day: day * DAY_S + 1, segment_bytes=20_000) as log:
            about = {"incident": plan.incident, "state": "open", "kind": "manual", "node": "n2", "title": "t"}
            log.append("incident", "ann", about)
            log.append("plan", "ann", {"incident": plan.incident, "plan": msgspec.to_builtins(plan)})
            for kind, data in world.journal if day else world.journal[:4]:
                log.append(kind, "ann", {key: ids.get(key, value) for key, value in data.items()})


def contents(value):
    """Return something that is equal only for equal types, values and orders."""
    if isinstance(value, dict):
        inner = [(key, contents(part)) for key, part in value.items()]
    elif isinstance(value, list | tuple | deque):
        inner = list(map(contents, value))
    elif isinstance(value, msgspec.Struct):
        inner = contents(msgspec.structs.astuple(value))
    elif type(value).__module__.startswith("grid"):
        inner = [
            contents(getattr(value, name)) for name in getattr(value, "__dict__", None) or value.__slots__
        ]
    else:
        inner = value
    return type(value), inner


def folded_anew(folder):
    state = FoldedState()
    for record in read(folder):
        state.take(record)
    return state


def started(home):
    with closing(JournalState(home, "ann")) as state:
        return state


@pytest.mark.costly
@pytest.mark.parametrize(
    "archive",
    [path for path in ARCHIVES if path.name != "cluster.tar.gz"],
    ids=lambda path: f"{path.parent.name}-{path.name}",
)
def test_a_real_journal_folds_alike_wherever_its_state_is_saved(archive, tmp_path, taken):
    with tarfile.open(archive) as tar:
        names = sorted(name for name in tar.getnames() if Path(name).match("journal/*.jsonl"))
        lines = tar.extractfile(names[0]).readlines()
    home = Home.at(tmp_path)
    home.journal.mkdir()
    for end in [*sorted(random.Random(1).sample(range(1, len(lines)), 6)), len(lines)]:
        (home.journal / "00000001.jsonl").write_bytes(b"".join(lines[:end]))
        state = state_cache.fold_journal(home)
    assert taken == list(range(1, len(lines) + 1)), "each record is folded once"
    assert contents(state) == contents(folded_anew(home.journal))


def test_a_start_folds_only_the_newer_records_and_inherits_nothing_unjournaled(home, taken):
    with closing(JournalState(home, "ann")) as before:
        record = before.write(Note(incident="i1", text="later", key=["later", 1.0]))
        before.driven.add("r0")
        before.continuity.expected = True
    after = started(home)
    assert taken == [record.seq, record.seq]
    assert after.incident("i1").timeline[-1].what == "later"
    assert ("later", 1) in after.journaled_keys
    assert [run.state for run in after.all_runs()] == ["interrupted", "done", "done"]


def test_a_change_in_the_saved_part_of_the_journal_is_still_found(home):
    first = segments(home.journal)[0]
    before = first.stat()
    first.write_bytes(first.read_bytes().replace(b'"ann"', b'"bob"', 1))
    os.utime(first, ns=(before.st_atime_ns, before.st_mtime_ns))
    state = started(home)
    assert state.damage.startswith("record 1 ")
    assert len(state.runs) == 3


def test_a_record_that_is_repeated_after_the_saved_part_is_found(home):
    last = segments(home.journal)[-1]
    last.write_bytes(last.read_bytes() + last.read_bytes().splitlines(keepends=True)[-1])
    assert "unexpected record" in started(home).damage


@pytest.mark.parametrize("days", [0, 2])
def test_an_older_journal_wins_over_the_cache(home, days):
    shutil.rmtree(home.journal)
    write_swaps(home, days)
    state = started(home)
    assert (len(state.runs), state.damage) == (days, "")


@pytest.mark.parametrize(
    "change",
    [
        lambda content: b"",
        lambda content: content[: len(content) // 2],
        lambda content: content.replace(b"ann", b"bob"),
        lambda content: content.replace(b'"seq":', b'"seq":1', 1),
        lambda content: content.replace(b'"code_digest":"', b'"code_digest":"0', 1),
    ],
    ids=["empty", "cut", "state", "position", "other-code"],
)
def test_an_unusable_cache_is_made_again(home, taken, change):
    home.state_cache.write_bytes(change(home.state_cache.read_bytes()))
    for _ in range(2):
        state = started(home)
    assert taken == list(range(1, state.seq + 1))
    assert (state.run("r1").who, state.damage) == ("ann", "")


def test_a_cache_that_cannot_be_written_stops_no_start(home, caplog):
    home.state_cache.unlink()
    home.state_cache.mkdir()
    assert len(started(home).runs) == 3
    assert "was not written" in caplog.text


@pytest.mark.costly
def test_the_hourly_compaction_saves_the_state_beside_a_controller(tmp_path, taken):
    home = Home.at(tmp_path)
    # At its own low priority, it would starve beside the other tests.
    program = "import os, runpy; os.nice = int; runpy.run_module(%r, run_name='__main__')"
    command = [sys.executable, "-c", program % "gridctl.control.archive.compaction", home.config, home.state]
    with closing(JournalState(home, "ann")) as state:
        state.write(Note(text="long " * (1 << 20)))
        subprocess.run(command, check=True)
    assert (started(home).seq, taken) == (1, [1])


def test_old_runs_are_compressed_and_read_as_before(tmp_path, monkeypatch):
    write_swaps(home := Home.at(tmp_path), RECENT_RUNS + 10)
    packed = started(home)
    home.state_cache.unlink()
    monkeypatch.setattr(folded, "_PACK_AFTER_S", float("inf"))
    plain = started(home)
    for table in (packed.runs, packed.plans):
        assert sum(isinstance(value, bytes) for value in table._values.values()) == 8
    assert packed.all_runs() == plain.all_runs()
    assert list(packed.plans.items()) == list(plain.plans.items())
    assert packed.transfer_outcomes() == [run.transfer for run in plain.all_runs()[1:]]
    assert [run.id for run in packed.open_runs()] == ["r0"]
    assert packed.run_of_plan["p1"] == "r1"


SCALARS = st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(max_size=3)
KEYS = SCALARS | st.binary(max_size=3) | st.tuples(SCALARS, SCALARS) | st.frozensets(SCALARS, max_size=2)


def containers(values):
    lists, dicts = st.lists(values, max_size=3), st.dictionaries(KEYS, values, max_size=3)
    return lists | lists.map(tuple) | lists.map(deque) | dicts | dicts.map(Counter)


@given(st.recursive(KEYS, containers, max_leaves=12))
def test_plain_data_comes_back_with_its_types_and_its_sharing(value):
    shared = [value]
    graph = [defaultdict(set, {"a": shared}), deque([shared], 5), value]
    by_name, newest, _ = back = object_graph.decode(object_graph.encode(graph))
    assert contents(back) == contents(graph)
    assert by_name["a"] is newest[0]
    assert (by_name["b"], newest.maxlen) == (set(), 5)


@pytest.mark.parametrize("value", [len, lambda: 1, Home.at("/"), defaultdict(lambda: 1), object()])
def test_what_is_not_plain_data_is_not_saved(value):
    with pytest.raises(TypeError, match="not plain data"):
        object_graph.encode([value])


@pytest.mark.parametrize("name", ["builtins:print", "gridctl.journal.state:Journal", "this:s"])
def test_a_cache_can_name_no_function_and_no_foreign_class(name):
    data = msgspec.msgpack.encode(Ext(0, msgspec.msgpack.encode([name, []])))
    with pytest.raises(TypeError, match="not plain data"):
        object_graph.decode(data)


@given(st.lists(st.lists(st.sampled_from([None, "", "5", 5, 5.0, 5.5, 2**70]), max_size=2).map(tuple)))
def test_record_keys_behave_like_a_set(keys):
    ours, reference = RecordKeys(), set()
    for key in keys:
        assert (key in ours) == (key in reference)
        for one in (ours, reference):
            (one.discard if key in one else one.add)(key)
    assert set(ours) == reference


def test_a_command_says_that_a_slow_controller_is_still_starting(tmp_path, monkeypatch):
    home = Home.at(tmp_path)
    home.fleet_file.write_text('[fleet]\nname = "year"\n')
    monkeypatch.setattr(spawn, "START_S", 0.0)
    monkeypatch.setattr(spawn, "_spawn", lambda _: 0)
    with open(take_lock(home, timeout_s=0.0)), pytest.raises(NoResponse, match="still starting"):
        spawn.ensure_running(home)
