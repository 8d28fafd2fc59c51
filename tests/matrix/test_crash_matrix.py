"""The whole crash matrix with real processes. A run of all cells writes docs/reference/crash-matrix.md."""

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.fleets.crash import AGENTS, POINTS, PREPARING, Cell, Point
from support.fleets.crash_fleet import CrashFleet

TABLE = Path(__file__).parents[2] / "docs" / "reference/crash-matrix.md"
EVERYWHERE = ("source", "target", *AGENTS, "controller")
BACK = "controller, rolled back"
COLUMNS = (*EVERYWHERE, BACK, "chair", "survivor")
#: Sampled cells that kill the coordinator or a survivor, or roll back during the cutover.
ALSO = {
    ("COMMITTED-chair", BACK),
    ("PREPARED-source1", "chair"), ("COMMITTED-chair", "chair"), ("RUNNING-chair", "chair"),
    ("GO-chair", "survivor"), ("PREPARED-target1", "survivor"), ("COMMITTED-target1", "survivor"),
}  # fmt: skip
CELLS = [
    (point, victim)
    for point in POINTS
    for victim in COLUMNS
    if victim in EVERYWHERE or (point.id, victim) in ALSO or (victim == BACK and point.stage == PREPARING)
]
RESULTS: dict[tuple[str, str], str] = {}

HEAD = """# Crash matrix

Written by `tests/matrix/test_crash_matrix.py` ({when}, {cells} cells, {failed} failed).
`make matrix` runs a fifth of the cells, and `make matrix WHOLE=1` all.

Each cell is one real swap under a real controller: three DDP ranks run on three nodes, rank 1 moves to a
spare on a fourth node, and rank 0 is the coordinator. The test pauses the swap at the row's point, kills the
column's process with `kill -9`, and lets the swap continue. A killed agent is restarted with the same home,
as systemd would do. After a controller is killed, a new one continues the run with `run resume` or
`run rollback`. A rollback is refused during the cutover; `run resume` then finishes the run.

Every cell asserts:

* each rank has one owner, on which the coordinator's records, the processes and all agents agree;
* no step is lost or repeated; all ranks' losses and the digests of the final state are bit-identical to those
  of the undisturbed run;
* the run ends, the controller's journal verifies, and every node can be used again;
* the survivors have exactly the sockets that they had before, and every process exits by itself.

Outcomes:

* **new**: the target has the rank, in generation 1. **old**: the source has it, in generation 0.
  **returned**: the source has it again, in generation 2.
* **recovered**: the killed process had the only copy of a rank's state (a survivor, or a source that had not
  finished capturing it), or had just received the rank (a target after the decision to run). The other ranks
  stall in the aborted step. A second plan for the node brings in a fresh spare, and all ranks go back to
  their slots. The same assertions apply, but the running step and one more may be repeated.
* **requeued**: the killed process was the coordinator, which alone may decide, or a survivor after the
  commit. These cells assert that every process exits by itself, the ranks with a nonzero status so that the
  scheduler requeues the job; that the losses up to then equal those of the undisturbed run; and that the run
  ends.
* Times run from the kill to the end of the controller's run. They include the restart of the killed process
  and the watch after the swap.

"""


@pytest.fixture(scope="module")
def fleet() -> Iterator[CrashFleet]:
    made = CrashFleet()
    try:
        yield made
    finally:
        made.close()
        if len(RESULTS) == len(CELLS):
            TABLE.write_text(table(), encoding="utf-8")


@pytest.mark.rotating
@pytest.mark.parametrize(("point", "victim"), CELLS, ids=[f"{p.id}/{v}" for p, v in CELLS])
def test_cell(fleet: CrashFleet, point: Point, victim: str) -> None:
    RESULTS[point.id, victim] = "FAILED"
    cell = Cell(fleet, point, victim)
    cell.check()
    RESULTS[point.id, victim] = f"{cell.seen}, run {cell.run_state}, {cell.took_s:.0f} s"


def table() -> str:
    """Render the page from `RESULTS`."""
    failed = sum(result == "FAILED" for result in RESULTS.values())
    head = HEAD.format(when=time.strftime("%Y-%m-%d"), cells=len(RESULTS), failed=failed)
    titles = " | ".join(COLUMNS).replace("chair", "coordinator")
    lines = [f"| paused at | {titles} |", "|---|" + "---|" * len(COLUMNS)]
    for point in POINTS:
        cells = [RESULTS.get((point.id, victim), "") for victim in COLUMNS]
        lines.append(f"| **{point.phase}**: {point.description} | {' | '.join(cells)} |")
    return head + "\n".join(lines) + "\n"
