"""A non-finite loss that begins on one rank isolates it only together with a memory error of its GPU."""

from collections.abc import Iterator
from typing import Any

import pytest

from gridctl.replay.playback import Playback
from gridctl.rules.tables import builtin
from support.samples.recordings import JOBS, Line, facts, kmsg, records, same

CONTAINED = "94, pid=7, name=train, Contained: CE User Channel (0x9). RST: No, D-RST: No"
REMAP = "63, pid=7, name=train, Row Remapper: New row marked for remapping, reset gpu to activate."
STEP = 50  #: at about 203 s


def xid(at_s: float, node: str = "u3", text: str = CONTAINED) -> Line:
    return kmsg(at_s, node, f"Xid (PCI:0000:8a:00): {text}")


def replayed(
    *extra: Line,
    first: tuple[str, ...] = ("u3",),
    others_after: int = 1,
    steps: int = 1000,
    ends: bool = False,
    gpus: list[int] | None = None,
) -> list[dict[str, Any]]:
    def change(line: Line) -> Iterator[Line]:
        at_s, node, kind, v = line
        if kind == "sample" and v["device"] == "gpu:1":
            v = v | {"pci": "0000:8a:00.0"}
        if kind == "progress" and ends and v["step"] > STEP:
            return
        if kind == "progress" and STEP + others_after * (node not in first) <= v["step"] < STEP + steps:
            v = v | {"loss": None}
        yield at_s, node, kind, v

    playback = Playback(builtin(), facts(), JOBS)
    playback.watch.place_ranks({("long-run", 2): gpus} if gpus else {})
    lines = [
        line for record in records(change if steps else same, list(extra)) for line in playback.feed(record)
    ]
    return [*lines, *playback.finish()]


def moved(lines: list[dict[str, Any]]) -> list[tuple[str, str, str]]:
    return [(x["node"], x["device"], x["action"]) for x in lines if x["type"] == "decision"]


@pytest.mark.parametrize("at_s", [20.0, 202.0, 205.0, 380.0])
@pytest.mark.parametrize(("text", "others_after"), [(CONTAINED, 1), (REMAP, 1000)])
def test_both_signs_isolate_the_rank_in_either_order(at_s: float, text: str, others_after: int) -> None:
    lines = replayed(xid(at_s, text=text), others_after=others_after)
    assert moved(lines) == [("u3", "gpu:1", "isolate_suspect_rank")]
    assert [line["node"] for line in lines if line["type"] == "incident"] == ["u3"]


def test_a_job_that_ends_on_its_first_bad_loss_counts_too() -> None:
    assert moved(replayed(xid(202), ends=True)) == [("u3", "gpu:1", "isolate_suspect_rank")]


@pytest.mark.costly
@pytest.mark.parametrize(
    ("extra", "how"),
    [
        ([], {}),
        ([xid(202)], {"steps": 0}),
        ([xid(202, "u4")], {}),
        ([xid(202)], {"others_after": 0}),
        ([xid(202)], {"first": ("u3", "v1")}),
        ([xid(202)], {"steps": 1}),
        ([xid(202)], {"gpus": [0]}),
        ([xid(202, text="31, pid=7, name=train, Ch 00000008, intr 00000000. MMU Fault")], {}),
    ],
    ids=["no error", "no NaN", "other node", "all ranks", "two nodes", "one step", "other GPU", "no memory"],
)
def test_anything_less_moves_nothing(extra: list[Line], how: dict[str, Any]) -> None:
    assert not any(line["preempt_job"] for line in replayed(*extra, **how))


def test_the_rank_is_named_even_without_a_second_sign() -> None:
    (incident,) = (line for line in replayed() if line["type"] == "incident")
    assert (incident["node"], incident["kind"]) == ("u3", "numerical_corruption")
    assert "rank 2 at step 50" in incident["why"][0]
