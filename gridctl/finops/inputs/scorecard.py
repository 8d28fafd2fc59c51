"""The node scorecard's five metrics, each with a target and a weight."""

from typing import NamedTuple

from gridctl.finops.inputs import Input

BOOLEAN = "yes/no"


class Metric(NamedTuple):
    """A line of the scorecard."""

    name: str
    title: str
    unit: str
    weight: Input
    target: Input | None  #: None: it must be "yes"
    at_least: bool


def _metric(
    name: str, title: str, unit: str, weight: int, target: int = 0, *, at_least: bool = False
) -> Metric:
    weighed = Input(
        f"weight_{name.partition('_')[0]}", "", f"Relative weight of {title}.", weight, choice=True
    )
    text = f"{'Lower' if at_least else 'Upper'} limit for {title}."
    limit = Input(f"target_{name}", unit, text, target, choice=True) if target else None
    return Metric(name, title, unit, weighed, limit, at_least)


FIRMWARE = _metric("firmware_ms", "firmware save and restore", "ms", 20, 2000)
CHECKPOINT = _metric("checkpoint_s_per_tb", "checkpoint time", "s/TB", 15, 200)
POWER = _metric("power_w", "sustained GPU power", "W", 15, 450, at_least=True)
HANDOFF = _metric("handoff_ms", "handoff latency", "ms", 15, 500)
ENCRYPTION = _metric("encryption", "encrypted snapshots", BOOLEAN, 15, at_least=True)

METRICS = (FIRMWARE, CHECKPOINT, POWER, HANDOFF, ENCRYPTION)
INPUTS = tuple(one for metric in METRICS for one in (metric.target, metric.weight) if one)
