"""Journals with large plans are read, archived and exported within the memory limit, and lose no byte."""

import random
from pathlib import Path
from typing import Any

import duckdb
import msgspec
import pytest

from gridagent.common import repeats
from gridagent.common.journal import Journal, read, verify
from gridctl.history.audit.archive_check import first_mismatch
from gridctl.history.query.export import export, import_history
from gridctl.history.query.reader import History
from gridctl.history.report import source
from gridctl.history.storage.base import LocalStore
from gridctl.history.storage.compact import HistoryPaths, compact, open_writer
from gridctl.history.storage.tables import parquet, rows
from gridctl.journal.handling import _gpus_of
from gridctl.model.plans import Plan
from gridctl.model.policy import Retention
from gridctl.runbook.engine.gates import digest
from support.marks import first_in_ci
from support.samples.large_jobs import as_before, large_fleet
from support.samples.runbook_world import plan_for


def place_in(folder: Path) -> HistoryPaths:
    return HistoryPaths(folder / "journal", folder / "spool", LocalStore(folder / "history"))


@pytest.mark.rotating
@pytest.mark.parametrize("ranks", [256, 1024])
def test_a_plan_of_an_earlier_release(tmp_path: Path, ranks: int) -> None:
    plan, place = as_before(plan_for(large_fleet(ranks))), place_in(tmp_path)
    with Journal(place.journal) as journal:
        about = {"incident": "i1", "state": "open", "kind": "manual", "node": "n2", "title": "a swap"}
        journal.append("incident", "ann", about)
        journal.append("plan", "ann", {"incident": "i1", "plan": msgspec.to_builtins(plan)})
    assert digest(msgspec.convert(next(read(place.journal, 1)).data["plan"], Plan)) == plan.digest
    history = History(place.journal)
    for unarchived in (2, 0):
        sql = "SELECT ranks, runbook, digest, relied_on, strlen(data) FROM row_plans"
        ((*found, relied_on, size_bytes),) = history.query(sql)[1]
        assert found == [ranks, "hot-swap", plan.digest]
        assert msgspec.json.decode(relied_on) == plan.relied_on
        assert size_bytes < 2000 * ranks
        assert [record.kind for record in source.read(history, "i1").records] == ["incident", "plan"]
        assert first_mismatch(place.journal, 2, history) is None
        assert compact(place, Retention()).records == unarchived
    export(place, tmp_path / "all.duckdb")
    import_history(place_in(tmp_path / "other"), Retention(), tmp_path / "all.duckdb")
    assert verify(tmp_path / "other" / "journal").head == journal.head


@pytest.mark.parametrize("members", [[0, -1], [0, -1, -1], [0, 1, -1], [0, 1]])
def test_a_restart_counts_each_rank_and_no_idle_runner(tmp_path: Path, members: list[int]) -> None:
    plan = {"id": "p1", "members": [{"rank": rank} for rank in members], "moves": [{"rank": 1}]}
    with Journal(tmp_path / "journal") as journal:
        journal.append("plan", "ann", {"incident": "i1", "plan": plan})
    ((ranks, gpus),) = History(tmp_path / "journal").query("SELECT ranks, gpus FROM plans")[1]
    assert (ranks, gpus, _gpus_of(plan)) == (2, 2, 2)


class Box(msgspec.Struct):
    data: list[dict[str, object]]


def test_folding_loses_nothing_whatever_the_texts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(repeats, "FOLD_ABOVE_BYTES", 0)
    rng, folds = random.Random(1), 0
    pieces = ['"', "\\", "]", "[::1]", "}", ",", "é", '"members":[{"', '"members":{"$same":"members"}']
    for _ in range(500):
        lists = [[{"url": "".join(rng.choices(pieces, k=4))}] * rng.randrange(3) for _ in range(2)]
        keys = rng.choices(["members", 'a"members'], [9, 1], k=4)
        box = Box([{key: rng.choice(lists)} for key in keys])
        text = msgspec.json.encode(box)
        folds += repeats.fold(text) != text
        assert repeats.unfold(repeats.fold(text)) == text
        assert repeats.decode_shared(text, msgspec.json.Decoder(Box).decode) == box
    assert folds > 100


def shuffled(value: Any, rng: random.Random) -> Any:
    if isinstance(value, dict):
        return {key: shuffled(value[key], rng) for key in rng.sample(list(value), len(value))}
    return [shuffled(item, rng) for item in value] if isinstance(value, list) else value


@pytest.mark.matrix
def test_a_large_plan_has_the_same_row_whatever_its_texts_and_key_order() -> None:
    rng, database, select = random.Random(1), duckdb.connect(), rows()["plans"]
    keys = ["steps", "members", "moves", "relied_on", "request", "waiver", "rank"]
    pieces = [*'"\\[]{},é\n', *(f',"{key}":{start}' for key in keys for start in "[{7")]

    def text() -> str:
        return "".join(rng.choices(pieces, k=6))

    database.execute("CREATE TABLE records (seq BIGINT, t_unix_s DOUBLE, kind VARCHAR, data JSON)")
    made = plan_for(large_fleet(32))
    for seq in range(20):
        plan = msgspec.to_builtins(as_before(made) if seq % 2 else made)
        plan |= {"who": text(), "job": text(), "waiver": text(), "notes": [text(), text()]}
        plan["relied_on"] |= {key: text() for key in (*keys, text())}
        plan["steps"][0]["text"] = plan["members"][0]["url"] = text()
        del plan[rng.choice(["waiver", "request", "moves", "action"])]
        data = msgspec.json.encode(shuffled({"incident": text(), "plan": plan}, rng)).decode()
        database.execute("INSERT INTO records VALUES (?, 0, 'plan', ?)", [seq, data])
    uncut = select.replace("strlen(data) > 32768", "false")
    assert uncut != select
    assert database.sql(select).fetchall() == database.sql(uncut).fetchall()
    left = "SELECT DISTINCT head ->> ['$.plan.steps', '$.plan.members', '$.plan.relied_on']"
    assert database.sql(left + select[select.index("\nFROM (") :]).fetchall() == [(["[]", "[]", "{}"],)]


@pytest.mark.parametrize(
    ("forged", "first"),
    first_in_ci(
        ("SELECT * REPLACE (if(seq = 3, 'eve', who) AS who) FROM {0}", 3),
        ("SELECT * REPLACE (if(seq = 5, '[]'::JSON, data) AS data) FROM {0}", 5),
        ("FROM {0} WHERE seq <> 2", 2),
        ("FROM {0} UNION ALL SELECT * REPLACE (6 AS seq) FROM {0} WHERE seq = 1", 6),
    ),
)
def test_an_audit_in_batches_finds_a_changed_row(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, forged: str, first: int
) -> None:
    data, place = {"plan": msgspec.to_builtins(plan_for(large_fleet(32)))}, place_in(tmp_path)
    monkeypatch.setattr("gridctl.history.audit.archive_check.BATCH_BYTES", 2 * len(msgspec.json.encode(data)))
    with Journal(place.journal, segment_bytes=1000) as journal:
        for seq in range(1, 8):
            journal.append("plan", "ann", data)
            if seq == 5:
                compact(place, Retention())
    with open_writer(place) as (archiver, _, _):
        archiver.catalog = place.store.catalog()
        old = archiver.catalog.files_for("plans")
        select = forged.format(parquet([place.store.url(file.path) for file in old]))
        archiver.commit(archiver.write("plans", old[0].period, select, "seq"), old)
    seq, what = first_mismatch(place.journal, 7, History(place.journal))
    assert (seq, "archived plans differ" in what) == (first, True)
