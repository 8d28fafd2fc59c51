"""A clock change during an incident is reported, makes no duration negative, and breaks no reader."""

import json
import math
from pathlib import Path

import pytest

from gridagent.common.journal import Journal, read
from gridctl.history import History, HistoryError
from gridctl.history.audit.actions import ActionFilter, list_actions
from gridctl.history.audit.siem import ecs
from gridctl.history.audit.verify import audit
from gridctl.history.query.ask import QueryOptions, compose, questions
from gridctl.history.report import markdown, page
from gridctl.history.report.compare import compare
from gridctl.history.report.derive import report
from gridctl.history.report.document import CLOCK_CHANGED, document
from gridctl.history.report.excerpt import excerpt
from gridctl.history.report.source import read as sources
from gridctl.history.storage.compact import HistoryPaths, compact
from gridctl.home import Home
from gridctl.model.policy import Policy, Retention
from support.samples.incident_story import INCIDENT, NOW, STORY

SET = {"back an hour": -3600.0, "to 1970": -NOW, "before 1970": -NOW - 1e6, "to 2200": 5e9, "no time": 1e300}


def write(folder: Path, first: int, by_s: float) -> None:
    now = NOW
    with Journal(folder, lambda: now) as log:
        for number, (after_s, kind, data) in enumerate(STORY):
            off_s = by_s if number >= first else 0.0
            now = NOW + after_s + off_s
            log.append(
                kind, "ctl", {**data, "t_unix_s": data["t_unix_s"] + off_s} if "t_unix_s" in data else data
            )


@pytest.mark.rotating
@pytest.mark.parametrize("first", [3, 8, 16])
@pytest.mark.parametrize("by_s", SET.values(), ids=SET)
def test_every_query_works_and_no_duration_is_negative(tmp_path: Path, first: int, by_s: float) -> None:
    write(tmp_path / "journal", first, by_s)
    assert audit(tmp_path / "journal", []).ok
    assert any("clock" in note for note in audit(tmp_path / "journal", []).notes)
    for _ in range(2):
        history = History(tmp_path / "journal")
        for view in ("incidents", "runs", "steps"):
            ((least,),) = history.query(f"SELECT min(duration_s) FROM {view}")[1]
            assert least is None or least >= 0
        for question in questions(Path("nowhere")).values():
            columns, rows = history.query(
                compose(history, question, QueryOptions(until_unix_s=2e9), Policy())
            )
            lengths = [n for n, name in enumerate(columns) if name.endswith(("_s", "_ms", "_h"))]
            lengths = [n for n in lengths if not columns[n].endswith("_unix_s")]
            assert all((row[n] or 0) >= 0 for row in rows for n in lengths), question.name
        made = report(sources(history, INCIDENT))
        times = [getattr(made.times, name) for name in made.times.__struct_fields__]
        assert all(duration is None or (duration >= 0 and math.isfinite(duration)) for duration in times)
        shown = document(made, None)
        assert markdown.write(shown)
        assert page.write(shown)
        assert compare(made, made)
        assert list_actions(history, ActionFilter())
        compact(HistoryPaths.for_home(Home.at(tmp_path), Retention()), Retention())
    for record in read(tmp_path / "journal"):
        json.dumps(ecs(record), allow_nan=False)


def test_unknown_durations_are_marked(tmp_path: Path) -> None:
    write(tmp_path / "journal", 8, -3600.0)
    history = History(tmp_path / "journal")
    text = markdown.write(document(report(sources(history, INCIDENT)), None))
    assert f"| first symptom to end of last run | {CLOCK_CHANGED} |" in text
    assert (
        "a clock was set back"
        in history.query(
            compose(history, questions(Path("nowhere"))["mttr"], QueryOptions(until_unix_s=2e9), Policy())
        )[1][0][-1]
    )


def test_a_recording_with_an_invalid_start_time_is_refused(tmp_path: Path) -> None:
    write(tmp_path / "journal", 3, 1e300)
    history = History(tmp_path / "journal")
    with pytest.raises(HistoryError, match="a clock was wrong"):
        excerpt(history, sources(history, INCIDENT), [])
