"""A compaction stores the rows that a query of the spool returns."""

import json
import random
from pathlib import Path

import duckdb
import pytest

from gridagent.wire import StreamRecord
from gridctl.history.storage.spool import line_of
from gridctl.history.storage.tables import spooled_samples
from gridctl.history.storage.telemetry import sample_lines, series
from support.marks import first_in_ci

NAMES = ["a", "A", "", "b.c", 'q"', "*", "温度", "d,e", "\0"]


def spool_line(sample: dict) -> str:
    v = {"device": sample["device"], "v": sample["v"]}
    record = StreamRecord(
        seq=1, boot="", t_unix_s=sample["t_unix_s"], node=sample["node"], kind="sample", v=v
    )
    return line[3].decode() if (line := line_of(record)) else ""


@pytest.mark.parametrize("seed", first_in_ci(*range(4)))
def test_transposed_lines_equal_grouped_values(tmp_path: Path, seed: int) -> None:
    chance, samples = random.Random(seed), []
    for tick in chance.sample(range(4000), 3000):
        values = [0, -1, 2.5, 2**40, None, tick / 8]
        v = {name: chance.choice(values) for name in chance.sample(NAMES, chance.randrange(4))}
        samples.append(
            {"t_unix_s": tick / 4, "node": chance.choice("nm"), "device": chance.choice("de"), "v": v}
        )
    exact = {"a": chance.random() * 1e-300, "b": 2**64 - 1, "c": chance.random(), "d": 2**70}
    samples.append({"t_unix_s": 1, "node": "n", "device": "exact", "v": exact})
    for second in range(50):
        wide = {f"m{n}": n * second for n in range(600)}
        samples.append({"t_unix_s": second, "node": "n", "device": "wide", "v": wide})

    def spool(name: str, encode) -> Path:
        others = ['{"seqs":{}}', '{"lost":3}', '{"t_unix_s":1,"node":"n","job":"j","step":1}']
        torn = encode({"t_unix_s": 1, "node": "n", "device": "torn", "v": {"a": 1}})[:-2]
        (tmp_path / name).write_text("\n".join([*others, *map(encode, samples), torn]))
        return tmp_path / name

    earlier, today = spool("it's.jsonl", json.dumps), spool("today.jsonl", spool_line)
    mixed = spool("mixed.jsonl", lambda sample: chance.choice([json.dumps, spool_line])(sample))
    with duckdb.connect() as database:
        wanted = database.sql(spooled_samples([earlier]))
        rows = sorted(wanted.fetchall())
        for path in (earlier, today, mixed):
            for select in (series(f"({sample_lines(path)})"), spooled_samples([path])):
                found = database.sql(select)
                assert found.description == wanted.description
                assert sorted(found.fetchall()) == rows
    seconds = {
        (sample["t_unix_s"] // 1, sample["node"], sample["device"], name)
        for sample in samples
        for name, value in sample["v"].items()
        if value is not None
    }
    assert {(row[0], *row[2:5]) for row in rows} == seconds
    assert {1, 2} <= {row[-1] for row in rows}


def test_a_line_with_too_few_or_too_many_readings_shifts_no_other(tmp_path: Path) -> None:
    path, about = tmp_path / "1.jsonl", {"node": "n", "device": "d", "metrics": "a,b"}
    readings = [[1, 2], [3], [4, 5, 6], None, [], [7, 8]]
    path.write_text(
        "\n".join(json.dumps(about | {"t_unix_s": t, "readings": xs}) for t, xs in enumerate(readings))
    )
    wanted = [(t, name, x) for t, xs in enumerate(readings) for name, x in zip("ab", xs or (), strict=False)]
    with duckdb.connect() as database:
        for select in (series(f"({sample_lines(path)})"), spooled_samples([path])):
            assert (
                database.sql(f"SELECT t_unix_s, metric, value FROM ({select}) ORDER BY ALL").fetchall()
                == wanted
            )


@pytest.mark.parametrize("other", [None, True, False, "", "7", "e", "1,2", [], [1], {}, {"a": 1}])
def test_only_numbers_are_spooled(other: object) -> None:
    about = {"t_unix_s": 1, "node": "n", "device": "d"}
    line = json.loads(spool_line(about | {"v": {"a": -1e300, "b": other, "c": 2}}))
    assert (line["metrics"], line["readings"]) == ("a,c", [-1e300, 2])
    assert not spool_line(about | {"v": {"b": other}})
