"""The history's store, with real files: archiving, reading, damage and rebuilds."""

import hashlib
import json
import os
import shutil
import time
from collections.abc import Callable
from itertools import product
from pathlib import Path
from typing import Any

import msgspec
import pytest

from gridagent.common.journal import Journal
from gridctl.history import History
from gridctl.history.storage.archive import line_of
from gridctl.history.storage.base import LocalStore, StoreError
from gridctl.history.storage.catalog import VERSION, CatalogError
from gridctl.history.storage.compact import Compacted, HistoryPaths, compact
from gridctl.history.storage.stats import stats
from gridctl.home import Home
from gridctl.model.policy import Retention
from support.marks import first_in_ci, in_rotation

DAY_S = 86_400.0
NOW = 1_790_000_000.0
#: Tables and views that depend only on the journal.
JOURNAL_VIEWS = ("records", "row_incidents", "row_runs", "events", "incidents", "runs", "steps")
ODD = "i\n\x1b[31m'; DROP \u2028\U0001f600\x00"

Rows = dict[str, list[tuple[Any, ...]]]


def place_in(folder: Path) -> HistoryPaths:
    return HistoryPaths.for_home(Home.at(folder), Retention())


def write(place: HistoryPaths, days: int = 3, a_day: int = 40, first: float = NOW - 100 * DAY_S) -> None:
    """Write a journal of several days: incidents that open and close, runs, and awkward strings."""
    moments = iter([first + (number / a_day) * DAY_S for number in range(days * a_day)])
    with Journal(place.journal, lambda: next(moments), segment_bytes=6000) as log:
        for number in range(days * a_day // 4):
            name = f"i{log.last_seq}"
            log.append("incident", "x", {"incident": name, "state": "open", "node": "n1", "kind": "ecc"})
            log.append("run", "x", {"incident": name, "run": f"r{number}", "state": "running", "who": "ann"})
            log.append("note", ODD, {"text": ODD, "f": [0.1, 1e-7, 1e300, -0.0, 2**60], "incident": name})
            log.append("incident", "x", {"incident": name, "state": "closed", "node": "n1", "kind": "ecc"})


def run_compaction(place: HistoryPaths, **more: Any) -> Compacted:
    return compact(place, Retention(), **more)


def everything(place: HistoryPaths) -> Rows:
    history = History(place.journal, place.store, place.spool)
    return {view: sorted(_rows(history, view), key=repr) for view in JOURNAL_VIEWS}


def _rows(history: History, view: str) -> list[tuple[Any, ...]]:
    """Return rows with `data` parsed: Parquet keeps the line's bytes, the tail is formatted by DuckDB."""
    names, rows = history.query(f"FROM {view}")
    data = names.index("data") if "data" in names else None
    return [tuple(json.loads(v) if at == data else v for at, v in enumerate(row)) for row in rows]


def lines(place: HistoryPaths) -> bytes:
    return b"".join(path.read_bytes() for path in sorted(place.journal.glob("*.jsonl")))


@pytest.fixture
def place(tmp_path: Path) -> HistoryPaths:
    made = place_in(tmp_path)
    write(made)
    return made


@pytest.fixture(scope="module")
def before(tmp_path_factory: pytest.TempPathFactory) -> Rows:
    """What the journal of `place` and `archived` answers before any compaction."""
    made = place_in(tmp_path_factory.mktemp("plain"))
    write(made)
    return everything(made)


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("archived")
    write(place_in(folder))
    run_compaction(place_in(folder))
    return folder


@pytest.fixture
def archived(original: Path, tmp_path: Path) -> HistoryPaths:
    """Like `place`, after one compaction."""
    shutil.copytree(original, tmp_path, dirs_exist_ok=True)
    return place_in(tmp_path)


@pytest.mark.quick
def test_queries_return_the_same_before_and_after_archiving(place: HistoryPaths) -> None:
    before, content = everything(place), lines(place)
    assert len(before["events"]) == 120
    found = run_compaction(place)
    assert (found.records, found.sealed_seq, found.problem, found.damaged) == (120, 120, "", ())
    assert everything(place) == before
    assert lines(place) == content  # archiving never touches the journal
    assert run_compaction(place).records == 0


def test_newer_records_are_read_from_the_journal(archived: HistoryPaths) -> None:
    history = History(archived.journal)
    assert history.query("SELECT count(*) FROM events")[1] == [(120,)]
    with Journal(archived.journal) as log:
        log.append("incident", "x", {"incident": "new", "state": "open"})
        assert history.incident("new")["state"] == "open"
        log.append("incident", "x", {"incident": "new", "state": "closed"})
        assert history.incident("new")["state"] == "closed"
        assert run_compaction(archived).sealed_seq == 122
        assert history.incident("new")["state"] == "closed"


def test_every_byte_of_the_chain_is_in_parquet(archived: HistoryPaths) -> None:
    content = lines(archived)
    for path in archived.journal.glob("*.jsonl"):
        path.unlink()
    history = History(archived.journal)
    rows = history.query("SELECT seq, t_unix_s, kind, actor, data, prev FROM records ORDER BY seq")[1]
    assert b"".join(line_of(*row)[0] for row in rows) == content


def test_records_have_a_file_per_day_and_incidents_one_per_past_month(archived: HistoryPaths) -> None:
    catalog = archived.store.catalog()
    assert (
        len({file.period for file in catalog.files_for("records")}) == len(catalog.files_for("records")) == 4
    )
    assert all(len(file.period) == len("2026-03") for file in catalog.files_for("incidents"))
    assert catalog.replaced == ()  # a past month is written only once
    for file in catalog.files:
        path = Path(archived.store.url(file.path))
        assert file.sha256 == hashlib.sha256(path.read_bytes()).hexdigest()
        assert path.stat().st_mode & 0o077 == 0
    first, *_ = catalog.files_for("records")
    rows = History(archived.journal).query(
        f"SELECT seq FROM read_parquet('{archived.store.url(first.path)}')"
    )[1]
    assert rows == sorted(rows)


def test_readers_of_an_older_catalog_keep_their_files_for_a_while(archived: HistoryPaths) -> None:
    older = {file.path for file in archived.store.catalog().files}
    with Journal(archived.journal, lambda: NOW - 100 * DAY_S) as log:
        log.append("incident", "x", {"incident": "late", "state": "open"})
    run_compaction(archived)
    catalog = archived.store.catalog()
    gone = {file.path for file in catalog.replaced}
    assert gone
    assert gone >= older - {file.path for file in catalog.files}
    assert all(Path(archived.store.url(path)).exists() for path in gone)
    text = json.loads((Path(archived.store.where) / "catalog.json").read_bytes())
    for file in text["replaced"]:
        file["t_unix_s"] -= 3600
    (Path(archived.store.where) / "catalog.json").write_text(json.dumps(text))
    run_compaction(archived)
    assert not any(Path(archived.store.url(path)).exists() for path in gone)
    assert archived.store.catalog().replaced == ()


def test_a_clock_that_jumps_loses_nothing(tmp_path: Path) -> None:
    place = place_in(tmp_path)
    clock = iter([NOW, NOW + 400 * DAY_S, NOW + 1, NOW + 401 * DAY_S, NOW + 2, -5.0, 1e18, NOW + 3])
    with Journal(place.journal, lambda: next(clock)) as log:
        for number in range(8):
            log.append("run", "x", {"run": f"r{number}", "state": "done"})
    before = everything(place)
    assert run_compaction(place).sealed_seq == 8
    assert everything(place) == before
    assert place.store.catalog().files_for("records")[0].rows in (1, 4)


@pytest.mark.parametrize(
    ("table", "how"),
    [
        ("records", "changed"),
        ("incidents", "cut"),
        *in_rotation(*product(["records"], ["cut", "gone", "empty"])),
        *in_rotation(*product(["incidents"], ["changed", "gone", "empty"])),
    ],
)
def test_a_damaged_file_is_reported_bypassed_and_rebuilt(
    archived: HistoryPaths, before: Rows, table: str, how: str, caplog: pytest.LogCaptureFixture
) -> None:
    path = Path(archived.store.url(archived.store.catalog().files_for(table)[0].path))
    content = path.read_bytes()
    if how == "gone":
        path.unlink()
    elif how == "changed":
        path.write_bytes(b"PAR1" + bytes(len(content) - 8) + b"PAR1")
    else:
        path.write_bytes(content[: len(content) // 2] if how == "cut" else b"")
    assert everything(archived) == before
    if how == "changed":
        assert str(path) in caplog.text
    else:
        assert str(path) in stats(archived, Retention()).problem
    found = run_compaction(archived, rebuild=True)
    assert found.damaged == (str(path),)
    assert stats(archived, Retention()).problem == ""
    assert everything(archived) == before


def test_compaction_rebuilds_a_damaged_file_automatically(archived: HistoryPaths) -> None:
    path = Path(archived.store.url(archived.store.catalog().files_for("records")[-1].path))
    path.write_bytes(b"PAR1" + bytes(path.stat().st_size - 8) + b"PAR1")
    with Journal(archived.journal, lambda: NOW - 97 * DAY_S - 1) as log:  # on the same day as that file
        log.append("note", "x", {"text": "more"})
    assert run_compaction(archived).damaged == (str(path),)
    assert len(everything(archived)["events"]) == 121


def test_a_changed_bit_is_found_by_the_next_compaction(archived: HistoryPaths, before: Rows) -> None:
    path = Path(archived.store.url(archived.store.catalog().files_for("records")[1].path))
    content = bytearray(path.read_bytes())
    content[len(content) // 3] ^= 4
    path.write_bytes(content)
    assert run_compaction(archived).damaged == (str(path),)
    assert everything(archived) == before
    assert run_compaction(archived).damaged == ()


@pytest.mark.parametrize(
    "content", [b"{", *in_rotation(b"", b'{"version": 0}', b"\xff\xfe", b"[]", b'{"version": 2, "files": 1}')]
)
def test_a_damaged_catalog_hides_nothing_of_the_journal(
    archived: HistoryPaths, before: Rows, content: bytes
) -> None:
    path = Path(archived.store.where) / "catalog.json"
    path.write_bytes(content)
    assert everything(archived) == before
    with pytest.raises(CatalogError, match=r"catalog.json.*--rebuild"):
        run_compaction(archived)
    assert str(path) in stats(archived, Retention()).problem
    assert run_compaction(archived, rebuild=True).sealed_seq == 120
    assert everything(archived) == before


@pytest.mark.parametrize("put", first_in_ci(os.mkfifo, lambda path: os.symlink(path, path)))
def test_a_catalog_that_is_not_a_regular_file_hides_and_blocks_nothing(
    archived: HistoryPaths, before: Rows, put: Callable[[Path], None]
) -> None:
    path = Path(archived.store.where) / "catalog.json"
    path.unlink()
    put(path)
    assert everything(archived) == before
    assert str(path) in stats(archived, Retention()).problem
    with pytest.raises(CatalogError, match=r"catalog\.json"):
        run_compaction(archived)
    assert run_compaction(archived, rebuild=True).sealed_seq == 120
    assert everything(archived) == before


def test_a_fifo_in_the_store_counts_as_damaged_and_blocks_nothing(
    archived: HistoryPaths, before: Rows
) -> None:
    path = next(Path(archived.store.where).glob("records/*.parquet"))
    path.unlink()
    os.mkfifo(path)
    archived.spool.mkdir(exist_ok=True)
    os.mkfifo(archived.spool / "0000000001.jsonl")
    assert everything(archived) == before
    assert run_compaction(archived).damaged == (str(path),)
    assert everything(archived) == before


@pytest.mark.parametrize("of", ["files", "replaced"])
@pytest.mark.parametrize(
    "path", first_in_ci("../journal/00000001.jsonl", "/etc/passwd", "records/../../journal/x.parquet")
)
def test_a_catalog_names_nothing_outside_the_store(
    archived: HistoryPaths, before: Rows, of: str, path: str
) -> None:
    """Files that the catalog lists as replaced get deleted."""
    segments = sorted(archived.journal.iterdir())
    catalog = Path(archived.store.where) / "catalog.json"
    text = json.loads(catalog.read_bytes())
    text["replaced"] = [{"path": "records/x.parquet", "t_unix_s": 0.0}]
    text[of][0]["path"] = path
    catalog.write_text(json.dumps(text))
    with pytest.raises(CatalogError, match="damaged"):
        run_compaction(archived)
    assert sorted(archived.journal.iterdir()) == segments
    assert everything(archived) == before


def test_a_newer_catalog_is_left_alone(archived: HistoryPaths) -> None:
    path = Path(archived.store.where) / "catalog.json"
    text = json.loads(path.read_bytes())
    path.write_text(json.dumps({**text, "version": VERSION + 1}))
    with pytest.raises(CatalogError, match="use a newer gridctl"):
        run_compaction(archived, rebuild=True)
    assert len(everything(archived)["events"]) == 120


def test_an_older_catalog_is_migrated(archived: HistoryPaths, before: Rows) -> None:
    path = Path(archived.store.where) / "catalog.json"
    text = json.loads(path.read_bytes())
    for file in text["files"]:
        file["day"] = file.pop("period")
    path.write_text(json.dumps({**text, "version": 1}))
    assert archived.store.catalog().files == msgspec.structs.replace(archived.store.catalog()).files
    assert everything(archived) == before
    run_compaction(archived)
    assert everything(archived) == before


def test_a_damaged_segment_is_archived_up_to_the_damage(place: HistoryPaths) -> None:
    third = sorted(place.journal.glob("*.jsonl"))[2]
    content = third.read_bytes()
    third.write_bytes(content.replace(b'"state":"open"', b'"state":"oPen"', 1))
    found = run_compaction(place)
    assert 0 < found.sealed_seq < 120
    assert third.name in found.problem
    assert "modified" in found.problem
    assert len(everything(place)["events"]) == 120  # the modified record is shown; verify reports it
    third.write_bytes(content)
    assert run_compaction(place).sealed_seq == 120


def test_a_truncated_or_replaced_journal_is_reported(archived: HistoryPaths, tmp_path: Path) -> None:
    last = sorted(archived.journal.glob("*.jsonl"))[-1]
    last.unlink()
    assert "no longer has record 120" in run_compaction(archived).problem
    with pytest.raises(Exception, match="only copy"):
        run_compaction(archived, rebuild=True)
    assert len(everything(archived)["events"]) == 120
    for path in archived.journal.glob("*.jsonl"):
        path.unlink()
    write(archived, first=NOW)
    assert "differs from the archive" in run_compaction(archived).problem


def test_row_tables_built_by_a_different_select_are_rebuilt(archived: HistoryPaths, before: Rows) -> None:
    path = Path(archived.store.where) / "catalog.json"
    text = json.loads(path.read_bytes())
    text["made_by"] = {"incidents": "another", "gone": "long ago"}
    path.write_text(json.dumps(text))
    assert everything(archived) == before
    run_compaction(archived)
    assert everything(archived) == before
    assert "gone" not in archived.store.catalog().made_by


def test_an_unwritable_store_is_reported(place: HistoryPaths) -> None:
    root = Path(place.store.where)
    root.parent.mkdir(exist_ok=True)
    root.write_text("no folder")
    with pytest.raises(StoreError, match="cannot be written"):
        run_compaction(place)
    assert len(everything(place)["events"]) == 120


def test_only_one_process_compacts_at_a_time(place: HistoryPaths) -> None:
    with LocalStore(Path(place.store.where)).writing(), pytest.raises(StoreError, match="another process"):
        run_compaction(place)


def test_stats(place: HistoryPaths) -> None:
    found = stats(place, Retention())
    assert (found.journal_dir, found.journal_seq, found.sealed_seq) == (str(place.journal), 120, 0)
    run_compaction(place)
    found = stats(place, Retention())
    assert (found.sealed_seq, found.problem) == (120, "")
    assert {table.table: table.rows for table in found.tables}["records"] == 120
    assert found.bytes == sum(os.stat(place.store.url(f.path)).st_size for f in place.store.catalog().files)
    assert time.time() > found.tables[0].bytes > 0
