"""A compaction stores the rows that a query of the spool returns."""

import json
import random
from pathlib import Path

import duckdb
import pytest

from gridctl.history.storage.series import sample_lines, series
from gridctl.history.storage.tables import spooled_samples

NAMES = ["a", "A", "", "b.c", 'q"', "*", "温度"]


@pytest.mark.parametrize("seed", range(4))
def test_transposed_lines_equal_grouped_values(tmp_path: Path, seed: int) -> None:
    chance, path = random.Random(seed), tmp_path / "it's.jsonl"
    lines = ['{"seqs":{}}', '{"lost":3}', '{"t_unix_s":1,"node":"n","job":"j","step":1}']
    for tick in chance.sample(range(4000), 3000):
        values = [0, -1, 2.5, 2**40, None, tick / 8]
        v = {name: chance.choice(values) for name in chance.sample(NAMES, chance.randrange(4))}
        about = {"t_unix_s": tick / 4, "node": chance.choice("nm"), "device": chance.choice("de")}
        lines.append(json.dumps(about | {"v": v}))
    exact = {"a": chance.random() * 1e-300, "b": 2**64 - 1, "c": chance.random()}
    lines.append(json.dumps({"t_unix_s": 1, "node": "n", "device": "exact", "v": exact}))
    wide = {f"m{n}": n for n in range(600)}
    lines.append(json.dumps({"t_unix_s": 1, "node": "n", "device": "wide", "v": wide}))
    path.write_text("\n".join([*lines, '{"t_unix_s":1,"node":"n","device":"torn","v":{"a":1']))
    with duckdb.connect() as database:
        found, wanted = database.sql(series(f"({sample_lines(path)})")), database.sql(spooled_samples([path]))
        assert found.description == wanted.description
        assert sorted(rows := found.fetchall()) == sorted(wanted.fetchall())
    assert {1, 2} <= {row[-1] for row in rows}
