"""The ledger from a journal and telemetry on disk: fresh, downsampled, of an earlier version, of a tenant."""

import dataclasses
from pathlib import Path

import pytest

from gridagent.common.journal import Journal
from gridagent.wire import StreamRecord
from gridctl.control.hosted.caller import Caller
from gridctl.control.hosted.goodput import ledger
from gridctl.errors import UsageError
from gridctl.finops import goodput
from gridctl.finops.scenario import Scenario
from gridctl.history.storage import tables
from gridctl.history.storage.compact import HistoryPaths, compact
from gridctl.history.storage.spool import Spool
from gridctl.home import Home
from gridctl.model.policy import Retention
from support.samples.history_story import T0, closed, facts, finding, opened

EXPECTED_S = {"start_up": 200, "productive": 6000, "stragglers": 500, "stalled": 400, "repeated_steps": 1000}


def spool(home: Home, seq: int, steps: list[tuple[float, int, float]]) -> None:
    writer, records = Spool(home.spool), []
    for at, (t_s, step, step_s) in enumerate(steps):
        v = {"job": "lm", "rank": 0, "epoch": 0, "step": step, "step_s": step_s, "world_size": 4}
        v["startup_s"] = None if at else 110.0
        records.append(
            StreamRecord(seq=seq + at, boot="b", t_unix_s=T0 + t_s, node="n1", kind="progress", v=v)
        )
    for part in (records[:-1], records[-1:]):  # the newest file is not compacted
        writer.write(part, T0)
        writer.close()


def first_launch(home: Home) -> None:
    slow = [(3115 + 15 * n, 300 + n, 15) for n in range(100)]
    spool(home, 1, [(110 + 10 * n, n, 10) for n in range(300)] + slow)


def second_launch(home: Home) -> None:
    spool(home, 1000, [(5110 + 10 * n, 300 + n, 10) for n in range(300)])


@pytest.fixture
def home(tmp_path: Path) -> Home:
    made, now_s = Home.at(tmp_path), [0.0]
    journal = Journal(made.journal, lambda: T0 + now_s[0])
    for now_s[0], kind, data in [
        facts(0, "n2", "r", spare=True),
        facts(50, "n1", "r", jobs={"lm": [0, 1, 2, 3]}, job_tenants={"lm": "red"}),
        opened(3101, "i", "n1"),
        finding(3101, "i", "n1", "straggler", job=""),
        finding(4605, "i", "n1", "job_died", job_end={"ended_unix_s": T0 + 4605}),
        closed(9000, "i", "n1"),
    ]:
        journal.append(kind, "test", data)
    journal.close()
    return made


def seconds(home: Home) -> dict[str, float]:
    return {use: gpu_h * 900 for use, gpu_h in ledger(home, "lm").jobs["lm"].gpu_h.items()}


@pytest.mark.matrix
def test_the_ledger_survives_downsampling(home: Home) -> None:
    first_launch(home)
    second_launch(home)
    assert seconds(home) == pytest.approx(EXPECTED_S)
    assert Caller(home)("goodput.ledger").spare_gpu_h == pytest.approx(20)
    with pytest.raises(UsageError, match="no GPU-hours of job"):
        ledger(home, "it's {not} here")
    assert ledger(dataclasses.replace(home, tenant="blue")).jobs == {}
    compact(HistoryPaths.for_home(home, Retention()), Retention(minutes_d=36500))
    assert seconds(home) == pytest.approx(EXPECTED_S, rel=0.05)


def test_older_progress_merges_with_newer(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    place = HistoryPaths.for_home(home, Retention())
    first_launch(home)
    with monkeypatch.context() as patch:
        patch.setattr(tables, "PROGRESS", dict(list(tables.PROGRESS.items())[:9]))
        compact(place, Retention(seconds_h=876_000, minutes_d=36500))
    second_launch(home)
    compact(place, Retention())
    assert seconds(home)["start_up"] == pytest.approx(100)


def test_the_goodput_of_a_quorum_job_is_called_overstated(home: Home) -> None:
    def headline() -> str:
        return goodput.summary(goodput.compute(Scenario(), ledger(home)))[0]

    first_launch(home)
    assert "overstates" not in headline()
    journal = Journal(home.journal, lambda: T0 + 9001)
    journal.append("facts", "test", facts(9001, "n1", "r", jobs={"lm": [0]}, quorum_jobs=["lm"])[2])
    journal.close()
    assert "overstates goodput: with quorum steps (lm)" in headline()
