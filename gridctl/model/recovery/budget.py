"""What a job's protection costs, and what a kill would lose."""

import math
import re

import msgspec

from gridagent.common.plural import plural
from gridctl.model.display import units

#: The budget under `auto = "unattended"`, as a share of the training time.
DEFAULT_BUDGET = 0.01
_PERCENTAGE = re.compile(r"([0-9]+\.?[0-9]*|\.[0-9]+)\s*%")


def parse_budget(written: bool | float | str) -> float:
    """Return `overhead` of `[[protect]]` as a share; 0 for "off". Raises `ValueError`."""
    text = str(written).strip()
    if text == "off" or written is False:
        return 0.0
    found = _PERCENTAGE.fullmatch(text)
    if found and 0 < float(found[1]) <= 100:
        return float(found[1]) / 100
    allowed = 'a percentage like "1%", above 0 and up to "100%", or "off"'
    raise ValueError(f"overhead must be {allowed}, not {text!a:.40}")


class Overhead(msgspec.Struct, frozen=True, kw_only=True):
    """The shares of a job's training time that its protection takes, as its ranks have measured them."""

    steps: float  #: the work in each step
    snapshots: float
    checkpoints: float
    slots: float = 0.0
    budget: float = 0.0  #: 0: it has none
    obstacle: str = ""  #: why it may exceed its budget

    @property
    def total(self) -> float:
        return self.steps + self.slots + self.snapshots + self.checkpoints

    @property
    def text(self) -> str:
        """The sum, its parts, and how it compares with the budget. A rank cannot measure all costs."""
        parts = {
            "steps": self.steps,
            "slots": self.slots,
            "snapshots": self.snapshots,
            "checkpoints": self.checkpoints,
        }
        listed = ", ".join(f"{name} {_percent(share)}" for name, share in parts.items() if share)
        text = f"at least {_percent(self.total)} of the training time"
        if listed:
            text += f" ({listed})"
        if not self.budget:
            return text
        if self.total <= self.budget:
            return f"{text}; the budget is {_percent(self.budget)}"
        text += f"; OVER the budget of {_percent(self.budget)}"
        return f"{text}, since {self.obstacle}" if self.obstacle else text


RESTART_FROM_SLOTS = "restart"


class KillLoss(msgspec.Struct, frozen=True, kw_only=True):
    """The most that a rank's death makes the job compute again."""

    source: str  #: "snapshot", or `RESTART_FROM_SLOTS`
    steps: int = 0
    time_s: float = 0.0
    has_slots: bool = False
    node_steps: int = 0  #: if it has slots: the steps that it loses with a node; 0: those since a checkpoint
    why_no_slots: str = ""

    @property
    def text(self) -> str:
        most = f"up to {plural(self.steps, 'step')} ({units.duration(self.time_s)})"
        if self.source == RESTART_FROM_SLOTS:
            return f"a start-up and {most}, back to a slot; with its node, the steps since a checkpoint"
        if self.has_slots:
            return f"{most}, back to a slot; with its node, {self._node_text}"
        why = f"; it has no slots: {self.why_no_slots}" if self.why_no_slots else ""
        return f"{most}, back to a snapshot{why}"

    @property
    def _node_text(self) -> str:
        if not self.node_steps:
            return "the steps since a checkpoint"
        return "no more" if self.node_steps == self.steps else f"up to {plural(self.node_steps, 'step')}"


def _percent(share: float) -> str:
    """Two significant digits, and never an exponent."""
    percent = 100 * share
    if percent < 0.001:
        return "0 %"
    return f"{round(percent, max(0, 1 - math.floor(math.log10(percent)))):g} %"
