"""The recording behind a `replay:` source: any flaw is a `ValueError`, which ends the source."""

import gzip
from pathlib import Path

import pytest

from gridagent.node.telemetry import replay
from gridagent.node.telemetry.replay import records_of

HEADER = b'{"recording":1}\n'
NOTE = b'{"t":2,"node":"a","kind":"note","text":"x"}\n'


@pytest.mark.parametrize(
    ("line", "why"),
    [
        (b"a" * (2 << 20), "longer than the limit"),
        (b"[" * 5000, "nested deeper"),
        (b"[]", "not a JSON object"),
        (NOTE.replace(b"2", b"1e300"), "time is beyond"),
        (NOTE.replace(b"2", b"null"), "NoneType"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_bad_line_is_named_after_the_good_ones(tmp_path: Path, line: bytes, why: str) -> None:
    path = tmp_path / "r.jsonl"
    path.write_bytes(HEADER + NOTE + NOTE.replace(b'"a"', b'"b"') + line)
    records = records_of(path, "a")
    assert [next(records), next(records)] == [(2.0, "note", {"text": "x"}), None]
    with pytest.raises(ValueError, match=f"r.jsonl, line 4, .*{why}"):
        next(records)


def test_a_bomb_and_a_truncated_archive_end_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replay, "UNPACKED_FREE_BYTES", 1000)
    path, packed = tmp_path / "r.jsonl.gz", gzip.compress(HEADER + NOTE * 20_000)
    for content, why in ((packed, "200 times its size"), (packed[:60], "ended before")):
        path.write_bytes(content)
        with pytest.raises(ValueError, match=why):
            list(records_of(path, "a"))
