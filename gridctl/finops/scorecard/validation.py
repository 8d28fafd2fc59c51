"""Set a trainer's logged validation losses beside the swaps. gridctl itself sees only training losses."""

import math
import re
from collections.abc import Sequence
from pathlib import Path

import msgspec

from gridctl.errors import ConfigError
from gridctl.finops.scorecard.candidates import words
from gridctl.finops.scorecard.evidence import Evidence, Swap
from gridctl.finops.sheet import Sheet, SheetRow, read_sheet

_HEADS = {
    "job": "job",
    "step": "(trainer |train )?(global )?step",
    "loss": "(val|valid|validation|eval) loss",
}


def with_validation(classes: Sequence[Evidence], path: Path) -> list[Evidence]:
    """Give each swap the last validation loss before it and the first after it. Raises `ConfigError`."""
    sheet = read_sheet(
        path, lambda cells: _columns(cells).keys() >= {"step", "loss"}, "the columns job, step and val_loss"
    )
    columns = _columns(sheet.heads)
    jobs = {swap.job for one in classes for swap in one.swaps}
    if "job" not in columns and len(jobs) > 1:
        raise ConfigError(
            f"{path}: {len(jobs)} jobs had swaps; add a column job to say whose losses these are"
        )
    losses: dict[str, dict[float, float]] = {}
    for row in sheet.rows:
        if (loss := _loss(sheet, row, columns["loss"])) is not None:
            step = sheet.number(row, columns["step"])
            if step is None or step < 0 or step % 1:
                raise ConfigError(f"{sheet.where(row)}: the step must be a whole number, 0 or more")
            job = row.cells[columns["job"]] if "job" in columns else min(jobs, default="")
            losses.setdefault(job, {})[step] = loss
    return [
        msgspec.structs.replace(one, swaps=[_around(swap, losses.get(swap.job, {})) for swap in one.swaps])
        for one in classes
    ]


def _columns(heads: list[str]) -> dict[str, int]:
    return {
        name: column
        for column, head in enumerate(heads)
        for name, pattern in _HEADS.items()
        if re.fullmatch(pattern, words(head))
    }


def _loss(sheet: Sheet, row: SheetRow, column: int) -> float | None:
    try:
        return float(row.cells[column])  # 2.345 is no loss of two thousand, and nan is a result
    except ValueError:
        return sheet.number(row, column)


def _around(swap: Swap, losses: dict[float, float]) -> Swap:
    if swap.step is None:
        return swap
    before = losses.get(max((step for step in losses if step <= swap.step), default=-1))
    after = losses.get(min((step for step in losses if step > swap.step), default=-1))
    diverged = after is not None and not math.isfinite(after)
    return msgspec.structs.replace(
        swap,
        validation_loss_before=before if before is not None and math.isfinite(before) else None,
        validation_loss_after=None if diverged else after,
        diverged=diverged,
    )
