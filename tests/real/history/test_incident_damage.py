"""Archive files damaged during a report: the journal replaces them, and lost telemetry is reported."""

from collections.abc import Callable
from pathlib import Path

import pytest

from gridagent.wire import StreamRecord
from gridctl.history import History, HistoryError
from gridctl.history.report import markdown, page
from gridctl.history.report.derive import report
from gridctl.history.report.document import document
from gridctl.history.report.source import read
from gridctl.history.storage.compact import HistoryPaths, compact
from gridctl.history.storage.spool import Spool
from gridctl.home import Home
from gridctl.model.policy import Retention
from support.marks import first_in_ci
from support.samples.incident_story import INCIDENT, NOW, write

DAMAGE: dict[str, Callable[[bytes], bytes]] = {
    "cut": lambda content: content[: len(content) // 2],
    "zeros within": lambda content: content[:20] + bytes(200) + content[220:],
    "something else": lambda content: content[::-1],
    "empty": lambda content: b"",
}


def stream_record(seq: int, node: str, kind: str, t_unix_s: float, **v: object) -> StreamRecord:
    return StreamRecord(seq=seq, boot="b", t_unix_s=t_unix_s, node=node, kind=kind, v=v)


@pytest.fixture
def home(tmp_path: Path) -> Path:
    """A fully archived home, with telemetry around the incident."""
    write(tmp_path / "journal")
    spool = Spool(tmp_path / "spool")
    values = [("gpu:3", {"temp_c": 50.0 + n % 7, "ecc_dbe_total": float(n // 100)}) for n in range(600)]
    values += [("nic:mlx5_0/1", {"link_downed_total": float(n // 100)}) for n in range(600)]
    records = [
        stream_record(n, "n2", "sample", NOW - 300 + n % 600, device=device, v=v)
        for n, (device, v) in enumerate(values)
    ]
    steps = [{"job": "lm", "rank": 0, "epoch": 0, "step": n, "loss": 2.0, "step_s": 0.1} for n in range(200)]
    records += [stream_record(n, "n1", "progress", NOW - 100 + n, **step) for n, step in enumerate(steps)]
    spool.write(records, NOW)
    spool.close()
    spool.write([stream_record(9999, "n9", "sample", NOW + 900, device="gpu:0", v={"x": 1.0})], NOW + 900)
    spool.close()
    compact(HistoryPaths.for_home(Home.at(tmp_path), Retention()), Retention())
    return tmp_path


def texts(history: History) -> tuple[str, str]:
    made = document(report(read(history, INCIDENT)), None)
    return markdown.write(made), page.write(made)


@pytest.mark.rotating
@pytest.mark.parametrize("how", [*DAMAGE])
def test_a_file_damaged_during_a_report_loses_no_journal_data(home: Path, how: str) -> None:
    sound = texts(History(home / "journal"))
    files = sorted((home / "history").rglob("*.parquet"))
    assert {"samples", "progress", "rises", "records", "findings"} <= {file.parent.name for file in files}
    for file in files:
        content = file.read_bytes()
        history = History(home / "journal")
        history.query("FROM incidents")  # the catalog is read, and some of the files
        file.write_bytes(DAMAGE[how](content))
        found = texts(history)
        if file.parent.name in ("samples", "progress"):
            assert all(f"{file.name} is damaged" in text for text in found), "instead of its plots"
        else:
            assert found == sound, file
        file.write_bytes(content)
    assert texts(History(home / "journal")) == sound


ASKED = [
    "FROM {table}",
    "SELECT count(*) FROM {table}",
    "FROM {table} WHERE node = 'n2'",
    "SELECT max(t_unix_s) FROM {table} WHERE t_unix_s BETWEEN 1 AND 2 AND node IN ('n2', 'n3')",
    "FROM (SELECT 'n2' AS node UNION ALL BY NAME FROM {table}) WHERE node = 'n2'",
    "FROM nodes JOIN {table} USING (node)",
]


@pytest.mark.parametrize("table", first_in_ci("samples", "progress", "rises"))
def test_any_query_of_a_damaged_file_is_an_error_not_an_empty_result(home: Path, table: str) -> None:
    (file,) = (home / "history" / table).glob("*.parquet")
    file.write_bytes(file.read_bytes()[:200])
    for sql in ASKED:
        with pytest.raises(HistoryError, match=f"{file.name} is damaged"):
            History(home / "journal").query(sql.format(table=table))
