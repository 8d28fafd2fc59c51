"""`gridctl history` from the command line, including export to one file and import from it."""

import json
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import duckdb
import pytest

from gridagent.common.journal import Journal, verify
from gridagent.wire import StreamRecord
from gridctl.history import VIEWS, History
from gridctl.history.query.export import STORAGE, ExportError, export, import_history
from gridctl.history.storage.compact import HistoryPaths, compact
from gridctl.history.storage.spool import Spool
from gridctl.home import Home
from gridctl.model.policy import Retention
from support.samples.incident_story import write

DUCKDB_1 = Path(__file__).parents[3] / ".venv" / "duckdb-1"
RAN = "from gridctl.cli import main; main()"


def gridctl(home: Path, *words: str, code: int = 0) -> str:
    done = subprocess.run(
        [sys.executable, "-c", RAN, "history", *words],
        env={**os.environ, "GRIDCTL_HOME": str(home)},
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert done.returncode == code, done.stderr
    return done.stdout + done.stderr


def place_in(folder: Path) -> HistoryPaths:
    return HistoryPaths.for_home(Home.at(folder), Retention())


def fill(place: HistoryPaths) -> None:
    with Journal(place.journal, segment_bytes=4000) as log:
        for number in range(50):
            log.append(
                "incident", "x", {"incident": f"i{number}", "state": "open", "title": "\x1b[31m\u2028"}
            )
    writer = Spool(place.spool)
    for number in range(3):
        t_unix_s = time.time() - 30 + number
        v: dict[str, Any] = {"device": "gpu:0", "v": {"temp_c": 40 + number}}
        sample = StreamRecord(seq=number + 1, boot="b", t_unix_s=t_unix_s, node="n1", kind="sample", v=v)
        writer.write([sample], t_unix_s)
        writer.close()


def test_commands_in_all_forms(tmp_path: Path) -> None:
    fill(place_in(tmp_path))
    assert json.loads(gridctl(tmp_path, "compact", "-o", "json"))["sealed_seq"] == 50
    result = json.loads(gridctl(tmp_path, "stats", "-o", "json"))
    assert result["journal_dir"] == str(tmp_path / "journal")
    assert {"bytes", "rows", "bytes_per_sample", "tables", "sealed_seq", "keeps"} <= result.keys()
    assert "50" in gridctl(tmp_path, "stats")
    assert gridctl(tmp_path, "stats", "-o", "csv").startswith("table,span_s,rows,bytes")
    assert "sealed_seq: 50" in gridctl(tmp_path, "stats", "-o", "yaml")
    assert gridctl(tmp_path, "retain", "--dry-run", "-o", "json").strip() == "[]"
    assert "nothing to downsample" in gridctl(tmp_path, "retain")
    assert json.loads(gridctl(tmp_path, "export", str(tmp_path / "x.duckdb"), "-o", "json"))["records"] == 50
    back = tmp_path / "back"
    assert json.loads(gridctl(back, "import", str(tmp_path / "x.duckdb"), "-o", "json"))["records"] == 50
    assert "already has a history" in gridctl(back, "import", str(tmp_path / "x.duckdb"), code=1)


def test_damage_has_an_exit_code(tmp_path: Path) -> None:
    fill(place_in(tmp_path))
    segment = sorted((tmp_path / "journal").glob("*.jsonl"))[1]
    segment.write_bytes(segment.read_bytes().replace(b"open", b"opEn", 1))
    assert segment.name in gridctl(tmp_path, "compact", code=7)
    (tmp_path / "history" / "catalog.json").write_text("{")
    assert "catalog.json" in gridctl(tmp_path, "compact", code=1)


def test_the_policy_sets_the_store_and_the_retention(tmp_path: Path) -> None:
    fill(place_in(tmp_path))
    (tmp_path / "policy.toml").write_text(f'[history]\nstore = "{tmp_path}/elsewhere"\nseconds_h = 24\n')
    gridctl(tmp_path, "compact")
    assert (tmp_path / "elsewhere" / "catalog.json").exists()
    assert json.loads(gridctl(tmp_path, "stats", "-o", "json"))["keeps"]["seconds_h"] == 24
    (tmp_path / "policy.toml").write_text("[history]\nseconds_h = 0\n")
    assert "seconds_h" in gridctl(tmp_path, "compact", code=2)


def test_read_only_mode_compacts_nothing(tmp_path: Path) -> None:
    fill(place_in(tmp_path))
    (tmp_path / "fleet.toml").write_text('[fleet]\nname = "f"\nread_only = true\n')
    assert "read_only" in gridctl(tmp_path, "compact", code=3)
    assert not (tmp_path / "history").exists()


def test_an_export_has_the_same_views_and_imports_byte_for_byte(tmp_path: Path) -> None:
    place = place_in(tmp_path / "home")
    fill(place)
    compact(place, Retention())
    with Journal(place.journal) as log:
        log.append("note", "x", {"text": "not sealed yet", "f": 1e-7})
    made = tmp_path / "out.duckdb"
    result = export(place, made)
    assert (result.records, result.samples, result.head) == (51, 3, verify(place.journal).head)
    here = History(place.journal)
    with duckdb.connect(str(made), read_only=True) as there:
        for view in (*VIEWS, "samples"):
            order = f"FROM {view} ORDER BY ALL"
            names = here.query(f"SELECT * FROM {view} LIMIT 0")[0]
            if "data" not in names:
                assert there.execute(order).fetchall() == here.query(order)[1]
            assert [column[0] for column in there.execute(order).description or ()] == names
        version = there.execute("SELECT tags FROM duckdb_databases() WHERE database_name = 'out'").fetchone()
        assert version is not None
        assert STORAGE.rsplit(".", 1)[0] in str(version[0])
    back = place_in(tmp_path / "back")
    taken = import_history(back, Retention(), made)
    assert (taken.records, taken.samples, taken.head) == (51, 3, result.head)
    content = [
        b"".join(p.read_bytes() for p in sorted(paths.journal.glob("0*.jsonl"))) for paths in (place, back)
    ]
    assert content[0] == content[1]
    assert History(back.journal).query("FROM samples ORDER BY ALL") == here.query("FROM samples ORDER BY ALL")
    with Journal(back.journal) as log:
        log.append("note", "x", {"text": "goes on"})
    assert verify(back.journal).ok


#: Reads every row of every view, without gridctl's functions.
OLDER = """
import json, sys
import duckdb
with duckdb.connect(sys.argv[1], read_only=True) as database:
    rows = {view: len(database.execute(f"FROM {view}").fetchall()) for view in sys.argv[2:]}
    counted = {view: database.execute(f"SELECT count(*) FROM {view}").fetchone()[0] for view in sys.argv[2:]}
print(json.dumps([duckdb.__version__, rows, counted]))
"""


@pytest.mark.matrix
@pytest.mark.skipif(
    not (DUCKDB_1 / "duckdb").is_dir(), reason="no older DuckDB: `make .venv/duckdb-1` gets a wheel of 20 MB"
)
def test_an_older_duckdb_reads_every_view_of_an_export(tmp_path: Path) -> None:
    place = place_in(tmp_path / "home")
    write(place.journal)
    with Journal(place.journal) as journal:
        journal.append("note", "ctl", {"job": "llm", "size": {"ranks": 2, "full_ranks": 4}})
    fill(place)
    writer = Spool(place.spool)
    for number in range(2):
        v = {"device": "nic:mlx5_0/1", "v": {"link_downed_total": number}}
        at_s = time.time() - 10 + number
        writer.write([StreamRecord(seq=number, boot="c", t_unix_s=at_s, node="n2", kind="sample", v=v)], at_s)
    writer.close()
    compact(place, Retention())
    made = tmp_path / "out.duckdb"
    export(place, made)
    done = subprocess.run(
        [sys.executable, "-c", OLDER, str(made), *VIEWS],
        env={**os.environ, "PYTHONPATH": str(DUCKDB_1)},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    version, rows, counted = json.loads(done.stdout)
    assert version.startswith("1.2."), "not ours"
    here = History(place.journal)
    ours = {view: here.query(f"SELECT count(*) FROM {view}")[1][0][0] for view in VIEWS}
    assert rows == counted == ours
    empty = {view for view, count in ours.items() if not count}
    unfilled = {"stands", "recoveries", "checkpoints", "progress", "spares", "incident_members", "exposures"}
    assert empty == unfilled, "the story fills all others"


def test_an_invalid_export_changes_nothing(tmp_path: Path) -> None:
    place = place_in(tmp_path / "home")
    bad = tmp_path / "bad.duckdb"
    bad.write_bytes(b"nothing of that kind")
    with pytest.raises(ExportError, match="not a history export"):
        import_history(place, Retention(), bad)
    assert not place.journal.exists()
    fill(place)
    made = tmp_path / "out.duckdb"
    export(place, made)
    with pytest.raises(ExportError, match="already exists"):
        export(place, made)
    with duckdb.connect(str(made)) as database:
        database.execute('UPDATE records SET data = \'{"incident":"i9"}\' WHERE seq = 9')
    with pytest.raises(ExportError, match="record 9 of the export"):
        import_history(place_in(tmp_path / "other"), Retention(), made)
    assert not (tmp_path / "other" / "journal").exists()
