"""Unmodified homes written by earlier versions stay readable.

`data/earlier/make.py` says how each was made. No version was published between those that are here.
"""

from pathlib import Path
from typing import Any

import pytest

from gridagent.common.journal import Journal, verify
from gridctl.errors import Refused
from gridctl.history import VIEWS, History
from gridctl.history.audit.verify import audit
from gridctl.history.query.ask import QueryOptions, compose, questions
from gridctl.history.query.export import export, import_history
from gridctl.history.report.derive import report
from gridctl.history.report.source import read
from gridctl.history.storage.catalog import VERSION
from gridctl.history.storage.compact import HistoryPaths, compact
from gridctl.history.storage.stats import stats
from gridctl.history.storage.tables import TELEMETRY, digest, rows
from gridctl.home import Home
from gridctl.model.policy import Policy, Retention
from support import archives

#: Name -> the number of records, incidents and samples, and the sum of counter increases.
EARLIER = {
    "2026-11-29-journal": (15, 2, 0, 0),
    "2026-12-01-first-store": (15, 2, 1200, 4),
    "2026-12-01-before-rises": (30, 3, 1200, 4),
}
FOLDER = Path(__file__).parent / "data" / "earlier"


@pytest.mark.quick
def test_every_home_that_is_kept_is_read() -> None:
    assert {path.name.removesuffix(".tar.gz") for path in FOLDER.glob("*.tar.gz")} == EARLIER.keys()


@pytest.fixture(params=EARLIER)
def earlier(request: pytest.FixtureRequest, tmp_path: Path) -> tuple[str, HistoryPaths]:
    archives.unpack(FOLDER / f"{request.param}.tar.gz", tmp_path / "home")
    return request.param, HistoryPaths.for_home(Home.at(tmp_path / "home"), Retention())


def everything(place: HistoryPaths) -> dict[str, list[tuple[Any, ...]]]:
    """Return the journal's views only: telemetry is downsampled as it ages."""
    history = History(place.journal, place.store, place.spool)
    views = {view: history.query(f"FROM {view}")[1] for view in VIEWS if view not in TELEMETRY}
    return {view: sorted(found, key=repr) for view, found in views.items()}


def figures(place: HistoryPaths) -> tuple[int, int, int, int]:
    ask = History(place.journal, place.store, place.spool).query
    events, incidents = (ask(f"SELECT count(*) FROM {view}")[1][0][0] for view in ("events", "incidents"))
    ((samples,),) = ask("SELECT coalesce(sum(n), 0) FROM samples")[1]
    ((rises,),) = ask("SELECT coalesce(sum(rise), 0) FROM rises")[1]
    return events, incidents, int(samples), int(rises)


@pytest.mark.rotating
def test_an_old_home_can_be_read_compacted_and_appended_to(
    earlier: tuple[str, HistoryPaths], tmp_path: Path
) -> None:
    name, place = earlier
    before = everything(place)
    assert figures(place) == EARLIER[name]
    assert audit(place.journal, []).ok
    compact(place, Retention())
    catalog = place.store.catalog()
    assert (catalog.version, catalog.risen, stats(place, Retention()).problem) == (VERSION, True, "")
    assert catalog.made_by == {table: digest(table) for table in rows()}, "migrated"
    assert (everything(place), figures(place)) == (before, EARLIER[name])
    with Journal(place.journal) as log:
        log.append("note", "x", {"text": "now"})
    compact(place, Retention())
    assert len(everything(place)["events"]) == len(before["events"]) + 1
    assert verify(place.journal).ok
    export(place, tmp_path / "x.duckdb")
    other = HistoryPaths.for_home(Home.at(tmp_path / "other"), Retention())
    import_history(other, Retention(), tmp_path / "x.duckdb")
    assert (everything(other), figures(other)) == (everything(place), figures(place))


@pytest.mark.rotating
def test_questions_and_reports_work_on_an_old_home(earlier: tuple[str, HistoryPaths]) -> None:
    _, place = earlier
    history = History(place.journal, place.store, place.spool)
    for question in questions(Path("nowhere")).values():
        history.query(compose(history, question, QueryOptions(until_unix_s=2e9), Policy()))
    for incident in history.incidents():
        made = report(read(history, incident["incident"]))
        assert made.incident.kind == incident["kind"]
        assert all(found.raw == [] for found in made.evidence), "earlier versions stored no log lines"
    with pytest.raises(Refused, match="has no incident"):
        read(history, "i-none")
