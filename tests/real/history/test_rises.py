"""Increases of network adapter counters: in the spool, in every tier, and in `gridctl ask`."""

import json
import time
from pathlib import Path
from typing import Any

import msgspec
import pytest

from gridagent.common.journal import Journal
from gridagent.wire import StreamRecord
from gridctl.history import History
from gridctl.history.query.export import export, import_history
from gridctl.history.storage.compact import HistoryPaths, compact
from gridctl.history.storage.spool import Spool
from gridctl.home import Home
from gridctl.model.policy import Retention
from support.fleets.command_line import gridctl

DAY_S = 86_400.0
TODAY = time.time() // DAY_S * DAY_S
RISES = "SELECT node, device, metric, sum(rise) FROM rises GROUP BY ALL ORDER BY ALL"


def counter_sample(
    at_s: float, value: float, metric: str = "link_downed_total", device: str = "nic:mlx5_0/1"
) -> Any:
    v = {"device": device, "v": {metric: value, "state": 1}}
    return StreamRecord(seq=int(at_s) + 1, boot="b", t_unix_s=at_s, node="n1", kind="sample", v=v)


def spool(place: HistoryPaths, *records: StreamRecord) -> None:
    writer = Spool(place.spool)
    writer.write(list(records), records[-1].t_unix_s)
    writer.close()


def ask(place: HistoryPaths, sql: str) -> list[tuple[Any, ...]]:
    return History(place.journal, place.store, place.spool).query(sql)[1]


@pytest.fixture
def place(tmp_path: Path) -> HistoryPaths:
    return HistoryPaths.for_home(Home.at(tmp_path), Retention())


@pytest.mark.quick
def test_a_rise_is_the_same_in_the_spool_and_in_every_tier(place: HistoryPaths) -> None:
    for age_d in (100, 5, 0):
        begin = TODAY - age_d * DAY_S
        counted = [
            counter_sample(begin + 10 * n, value) for n, value in enumerate([7, 7, 9, 9, 2, 3, 0, 0, 1])
        ]
        others = [counter_sample(begin + 10 * n, float(n), "rx_bytes_total") for n in range(5)]
        others += [counter_sample(begin + 10 * n, float(n), "rcv_err_total", "gpu:0") for n in range(5)]
        spool(place, *counted, *others)
    spool(place, counter_sample(TODAY + 100, 1.0))
    # 7 to 9, 2 to 3, 0 to 1. The first value after a counter reset is ignored: its age is unknown.
    before = ask(place, RISES)
    assert before == [("n1", "nic:mlx5_0/1", "link_downed_total", 3 * 4.0)]
    assert ask(place, "SELECT DISTINCT span_s FROM rises") == [(1,)]
    compact(place, Retention())
    assert ask(place, RISES) == before
    tiers = "SELECT span_s, count(*), sum(rise) FROM rises GROUP BY 1 ORDER BY 1"
    assert ask(place, tiers) == [(1, 3, 4.0), (60, 2, 4.0), (3600, 1, 4.0)]
    spool(
        place, counter_sample(TODAY + 110, 3.0), counter_sample(TODAY + 120, 3.0)
    )  # rises from an already compacted value
    compact(place, Retention())
    spool(
        place, counter_sample(TODAY + 130, 3.0), counter_sample(TODAY + 5 * DAY_S, 9.0)
    )  # the time of this increase is unknown
    spool(place, counter_sample(TODAY + 5 * DAY_S + 1, 9.0))
    compact(place, Retention())
    assert ask(place, tiers)[0] == (1, 4, 6.0), "each of them once"


@pytest.mark.parametrize("compacts_between", [False, True])
def test_a_rise_counts_across_files_without_that_nic(place: HistoryPaths, compacts_between: bool) -> None:
    spool(place, counter_sample(TODAY, 1.0))
    for at_s in (3, 6):
        spool(place, counter_sample(TODAY + at_s, 0.0, device="nic:other"))
    spool(place, counter_sample(TODAY + 10, 4.0))
    if compacts_between:
        compact(place, Retention())
    spool(place, counter_sample(TODAY + 13, 0.0, device="nic:other"))
    compact(place, Retention())
    assert ask(place, RISES) == [("n1", "nic:mlx5_0/1", "link_downed_total", 3.0)]


def test_data_of_an_earlier_version_is_counted_before_and_after_a_compaction(
    place: HistoryPaths,
) -> None:
    spool(place, *(counter_sample(TODAY - 5 * DAY_S + 60 * n, float(n // 3)) for n in range(9)))
    spool(place, counter_sample(TODAY + 1, 0.0))
    compact(place, Retention())
    found = ask(place, RISES)
    assert found == [("n1", "nic:mlx5_0/1", "link_downed_total", 2.0)]
    with place.store.writing():
        catalog = place.store.catalog()
        files = tuple(file for file in catalog.files if file.table != "rises")
        place.store.replace(msgspec.structs.replace(catalog, files=files, risen=False))
    assert ask(place, RISES) == found, "slower, and right"
    compact(place, Retention())
    assert place.store.catalog().risen
    assert place.store.catalog().files_for("rises")
    assert ask(place, RISES) == found


def test_a_damaged_file_of_rises_is_rebuilt(place: HistoryPaths) -> None:
    spool(place, *(counter_sample(TODAY + n, float(n)) for n in range(3)))
    spool(place, counter_sample(TODAY + 9, 2.0))
    compact(place, Retention())
    (file,) = place.store.catalog().files_for("rises")
    path = Path(place.store.url(file.path))
    path.write_bytes(path.read_bytes()[:100])
    compact(place, Retention(), rebuild=True)
    assert ask(place, RISES) == [("n1", "nic:mlx5_0/1", "link_downed_total", 2.0)]


@pytest.mark.matrix
def test_an_export_contains_rises_and_an_import_recomputes_them(place: HistoryPaths, tmp_path: Path) -> None:
    import duckdb

    with Journal(place.journal) as log:
        log.append("note", "x", {})
    spool(place, *(counter_sample(TODAY + n, float(n)) for n in range(3)))
    export(place, tmp_path / "x.duckdb")
    with duckdb.connect(str(tmp_path / "x.duckdb"), read_only=True) as exported:
        assert exported.execute("SELECT sum(rise) FROM rises").fetchall() == [(2.0,)]
    other = HistoryPaths.for_home(Home.at(tmp_path / "other"), Retention())
    import_history(other, Retention(), tmp_path / "x.duckdb")
    assert ask(other, RISES) == ask(place, RISES)


def finding(day: float, device: str) -> tuple[float, str, dict[str, Any]]:
    about = {"type": "finding", "severity": "critical", "node": "n1", "device": device, "kind": "x"}
    return day, "finding", {**about, "t_unix_s": TODAY + day * DAY_S, "incident": ""}


@pytest.mark.matrix
def test_covariance_counts_ports_without_findings(place: HistoryPaths, tmp_path: Path) -> None:
    now = TODAY
    facts = {"node": "n1", "rack": "r1", "node_class": "c", "driver": "d", "gpus": 8, "devices": {}}
    story = [(-9.0, "facts", facts)]
    story += [finding(day + 0.5, "gpu:0") for day in (-9, -8, -7, -3)]
    story += [finding(-3 + 0.1, "nic:mlx5_0/1"), (0.0, "note", {})]
    with Journal(place.journal, lambda: now) as log:
        for day, kind, data in story:
            now = TODAY + day * DAY_S
            log.append(kind, "ctl", data)
    for day, metric, rise in (
        (-9, "link_downed_total", 1),
        (-8, "rcv_err_total", 10),
        (-7, "symbol_err_total", 121),
        (-6, "symbol_err_total", 120),  # still normal for a healthy link
        (-5, "rcv_err_total", 9),
        (-3, "local_integrity_total", 1),  # a finding already covers this day
    ):
        at_s = TODAY + (day + 0.5) * DAY_S - 600
        spool(place, counter_sample(at_s, 5.0, metric), counter_sample(at_s + 10, 5.0 + rise, metric))
    spool(place, counter_sample(TODAY, 0.0))

    def answer(*more: str) -> dict[str, Any]:
        asked = ("ask", "covariance", "--until", f"{time.strftime('%Y-%m-%d', time.gmtime(TODAY))}", *more)
        (found,) = json.loads(gridctl(tmp_path, *asked, "-o", "json").stdout)["rows"]
        return dict(found)

    wanted = {
        "node_days": 10,
        "nic_days": 4,
        "counter_days": 3,
        "gpu_days": 4,
        "both_days": 4,
        "nic_first": 4,
    }
    for _ in range(2):
        found = answer()
        assert {name: found[name] for name in wanted} == wanted
        assert found["lift"] == pytest.approx(4 * 10 / (4 * 4))
        compact(place, Retention())
    assert answer("--where", "rack=r1")["counter_days"] == 3
    since = time.strftime("%Y-%m-%d", time.gmtime(TODAY - 8 * DAY_S))
    assert answer("--since", since)["counter_days"] == 2
    assert answer("--by", "driver")["scope"] == "d"
    shown = gridctl(tmp_path, "ask", "covariance", "--explain").stdout
    assert "FROM rises" in shown
