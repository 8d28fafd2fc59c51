"""Read a running controller's journal."""

import time
from collections.abc import Iterator

from gridagent.common.journal import Record, Tail
from support.fleets.swap_fleet import PATIENCE_S


def records(tail: Tail) -> Iterator[Record]:
    end_s = time.monotonic() + PATIENCE_S
    while time.monotonic() < end_s:
        yield from tail.new()
        time.sleep(0.002)
    raise AssertionError("nothing more came into the journal")


def until(journal: Iterator[Record], step: str, state: str = "started") -> None:
    next(r for r in journal if r.kind == "step" and (r.data["step"], r.data["state"]) == (step, state))
