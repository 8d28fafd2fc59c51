"""Modified or lost files beside the journal never cause a wrong answer without a warning."""

import hashlib
import json
import shutil
import time
from pathlib import Path

import duckdb
import pytest

from gridagent.common.journal import Journal, Tail
from gridagent.wire import StreamRecord
from gridctl.history import History
from gridctl.history.audit.verify import audit
from gridctl.history.report.derive import report
from gridctl.history.report.source import read
from gridctl.history.storage.compact import HistoryPaths, compact
from gridctl.history.storage.spool import Spool
from gridctl.home import Home
from gridctl.journal.incidents import Incidents
from gridctl.model.policy import Retention
from support.fleets.command_line import data, gridctl
from support.marks import in_full
from support.samples.incident_story import NOW, STORY, write

INCIDENT = "i-11aa22bb"
GATE = next(seq for seq, (_, kind, _) in enumerate(STORY, 1) if kind == "gate")
TELEMETRY = "SELECT (SELECT (count(*), sum(n)) FROM samples), (SELECT count(*) FROM progress)"


@pytest.fixture
def place(tmp_path: Path) -> HistoryPaths:
    write(tmp_path / "journal")
    return HistoryPaths.for_home(Home.at(tmp_path), Retention())


def measure(place: HistoryPaths) -> None:
    """Spool one temperature and one step per second around the story's handover."""
    ((boundary,),) = History(place.journal).query("SELECT boundary_step FROM handovers")[1]
    spool = Spool(place.spool)
    for seconds in (range(200), [9000]):
        entries = []
        for n in seconds:
            step = {"job": "lm", "rank": 0, "epoch": int(n >= boundary), "step": n, "loss": 3 - n / 1e4}
            for kind, v in (("progress", step), ("sample", {"device": "gpu:3", "v": {"temp_c": 60}})):
                seq = 2 * n + 1 + (kind == "sample")
                entries.append(
                    StreamRecord(seq=seq, boot="b", t_unix_s=NOW - 40 + n, node="n2", kind=kind, v=v)
                )
        spool.write(entries, entries[-1].t_unix_s)
        spool.close()


def forge(place: HistoryPaths, table: str, select: str) -> None:
    """Rewrite an archived file, and update the catalog to match."""
    path = Path(place.store.url("catalog.json"))
    catalog = json.loads(path.read_bytes())
    (file,) = (f for f in catalog["files"] if f["table"] == table and f["first"] <= GATE <= f["last"])
    url = place.store.url(file["path"])
    with duckdb.connect() as database:
        database.execute(f"CREATE TABLE it AS FROM '{url}'; COPY ({select}) TO '{url}' (FORMAT parquet)")
    content = Path(url).read_bytes()
    file.update(bytes=len(content), sha256=hashlib.sha256(content).hexdigest())
    path.write_text(json.dumps(catalog))


@pytest.mark.quick
@pytest.mark.parametrize(
    ("table", "select"),
    [
        ("gates", "SELECT * REPLACE ('bob' AS who) FROM it"),
        ("records", f"SELECT * REPLACE (if(seq = {GATE}, '{{}}'::JSON, data) AS data) FROM it"),
        *in_full(
            ("gates", "FROM it WHERE false"),
            ("records", f"FROM it WHERE seq <> {GATE}"),
            ("records", f"FROM it UNION ALL FROM it WHERE seq = {GATE}"),
        ),
    ],
)
def test_a_forged_archive_file_is_detected_and_rebuilt(place: HistoryPaths, table: str, select: str) -> None:
    compact(place, Retention())
    forge(place, table, select)
    found = gridctl(place.journal.parent, "audit", "verify", "-o", "json", expect=7)
    assert json.loads(found.stdout)["first_bad"] == GATE
    compact(place, Retention(), rebuild=True)
    assert audit(place.journal, [], history=History(place.journal)).ok


def test_a_rehashed_chain_is_reported_at_its_first_changed_record(place: HistoryPaths) -> None:
    compact(place, Retention())
    shutil.rmtree(place.journal)
    moments = (NOW + after_s for after_s, _, _ in STORY)
    with Journal(place.journal, lambda: next(moments)) as log:
        for _, kind, entries in STORY:
            log.append(kind, "ctl", entries | {"who": "bob"} if kind == "gate" else entries)
    assert audit(place.journal, [], history=History(place.journal)).first_bad == GATE


def test_verification_fails_with_a_key_that_has_signed_nothing(place: HistoryPaths) -> None:
    gridctl(place.journal.parent, "audit", "verify", "--key", "00" * 32, expect=7)


@pytest.mark.matrix
def test_every_reader_warns_of_a_modified_segment(place: HistoryPaths) -> None:
    home, (segment,) = place.journal.parent, place.journal.glob("*.jsonl")
    segment.write_bytes(segment.read_bytes().replace(b"ann@desk", b"bob@desk", 1))
    for words in (("ask", "swaps"), ("audit", "show"), ("incident", "report", INCIDENT)):
        assert gridctl(home, *words).stderr.count("the journal is damaged") == 1
    assert "the journal is damaged" in gridctl(home, "audit", "export", expect=7).stderr
    assert "nothing was exported" in gridctl(home, "history", "export", str(home / "x"), expect=1).stderr


@pytest.mark.parametrize(
    ("days", "left"), [(30, b"{"), *in_full((0, None), (0, b"{"), (30, None), (100, None), (100, b"{"))]
)
def test_telemetry_outlives_its_catalog(
    place: HistoryPaths, monkeypatch: pytest.MonkeyPatch, days: int, left: bytes | None
) -> None:
    monkeypatch.setattr(time, "time", lambda: NOW + days * 86400)
    measure(place)
    compact(place, Retention())
    shutil.rmtree(place.spool)
    before = History(place.journal).query(TELEMETRY)
    path = Path(place.store.url("catalog.json"))
    path.write_bytes(left) if left else path.unlink()
    compact(place, Retention(), rebuild=bool(left))
    assert History(place.journal).query(TELEMETRY) == before


def test_the_losses_around_a_handover_are_kept_forever(
    place: HistoryPaths, monkeypatch: pytest.MonkeyPatch
) -> None:
    measure(place)
    fresh = report(read(History(place.journal), INCIDENT)).losses
    assert len(fresh) == 10
    for days in (30, 100):
        monkeypatch.setattr(time, "time", lambda days=days: NOW + days * 86400)
        compact(place, Retention())
        source = read(History(place.journal), INCIDENT)
        assert (report(source).losses, len(source.progress) < 20) == (fresh, True)
        assert source.samples


@pytest.mark.matrix
def test_a_verdict_is_an_audited_action_and_keeps_the_title(tmp_path: Path) -> None:
    fields = {"incident": INCIDENT, "node": "n2", "kind": "ecc_dbe", "who": "eve", "reason": "looked"}
    write(tmp_path / "journal", (9e4, "incident", fields | {"state": "closed", "verdict": "false_alarm"}))
    (act,) = data(tmp_path, "audit", "show", "--actor", "eve", "--node", "n2")
    assert (act["what"], act["text"]) == ("close", "false_alarm: looked")
    assert History(tmp_path / "journal").incident(INCIDENT)["title"] == "ecc_dbe on gpu:3 of n2"
    assert gridctl(tmp_path, "review", "--week", "-f", "md").stdout.startswith("#")


def test_an_old_incident_is_unchanged_and_can_be_reopened(tmp_path: Path) -> None:
    opened = {"node": "n2", "kind": "ecc_dbe", "title": "again", "state": "open"}
    later = [(9e6, "incident", opened | {"incident": name}) for name in ("i-2", INCIDENT)]
    write(tmp_path, *later)
    *story, other, again = Tail(tmp_path).new()
    incidents = Incidents()
    for record in story:
        incidents.take(record)
    before = incidents.get(INCIDENT)
    assert before is not None
    incidents.take(other)
    assert before not in incidents.recent(NOW), "it is packed"
    assert before in incidents.all()
    incidents.take(again)
    assert incidents.open()[-1].timeline[:-1] == before.timeline
