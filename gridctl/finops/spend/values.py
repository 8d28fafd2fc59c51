"""Turn a scenario into numbers: central ones, those with one input at an end of its range, or random ones."""

import math
from collections.abc import Iterable, Mapping
from typing import Any

from gridctl.errors import UsageError
from gridctl.finops.figure import PRIOR, Figure, derived, exact, weakest
from gridctl.finops.inputs import Input
from gridctl.finops.inputs.common import FAULT_RATE, NODES, REPAIR_H, RESTART_H, SEED, SPARES
from gridctl.finops.inputs.spares import CONFIDENCE, CORRELATION, DOWN_FRACTION, DOWN_INPUTS
from gridctl.finops.inputs.spend import CHECKPOINT_INTERVAL_S, JOB_NODES, RELAUNCH_H
from gridctl.finops.record import Record
from gridctl.finops.sampling import END as END
from gridctl.finops.sampling import at_score
from gridctl.finops.scenario import Scenario
from gridctl.finops.spares.down import Down
from gridctl.finops.spares.fit import fitted

#: A number, or a numpy array of them: the formulas take both.
Numbers = Any
Values = dict[Input, Numbers]
Figures = Mapping[Input, Figure]


def completed(scenario: Scenario, record: Record, inputs: Iterable[Input]) -> dict[Input, Figure]:
    """Return the figures that the model reads, with those that follow from others. Raises `UsageError`."""
    scenario = fitted(scenario, record)
    nodes = scenario.count(NODES)
    down = Down(scenario.value(DOWN_FRACTION), scenario.value(CORRELATION))
    implied = {
        JOB_NODES.name: exact(nodes, "nodes", PRIOR, "one job on all nodes"),
        SPARES.name: exact(
            down.quantile(nodes, scenario.value(CONFIDENCE)),
            "nodes",
            weakest(scenario.used(DOWN_INPUTS).values()),
            f"a spare for every failed node {scenario[CONFIDENCE].text} of the time",
        ),
    }
    scenario = Scenario(implied | _split_restart(scenario) | scenario.figures)
    if scenario.count(JOB_NODES) > nodes:
        raise UsageError(
            f"a job of {scenario.count(JOB_NODES):,} nodes does not fit on {nodes:,}:"
            " lower --job-nodes or raise --nodes"
        )
    return {
        one: found for one in inputs if one not in (RESTART_H, CONFIDENCE) and (found := scenario.get(one))
    }


def _split_restart(scenario: Scenario) -> dict[str, Figure]:
    """Take the repeated steps out of a known restart time: they change with the checkpoint interval."""
    if RESTART_H.name not in scenario.figures or RELAUNCH_H.name in scenario.figures:
        return {}
    restart, interval = scenario[RESTART_H], scenario[CHECKPOINT_INTERVAL_S]
    if CHECKPOINT_INTERVAL_S.name not in scenario.figures and restart.low * 3600 < interval.value / 2:
        interval = exact(
            max(1, restart.low * 7200), "s", interval.source, "the longest that restart_h allows"
        )
    value, low, high = (max(0, h - interval.value / 7200) for h in (restart.value, restart.low, restart.high))
    basis = f"restart_h of {restart.text}, less half a checkpoint interval"
    return {
        CHECKPOINT_INTERVAL_S.name: interval,
        RELAUNCH_H.name: derived(value, low, high, "h", (restart, interval), basis),
    }


def uncertain(figures: Figures) -> list[Input]:
    """Return the inputs that vary on their own."""
    found = [
        one for one, figure in figures.items() if figure.low < figure.high and not (one.whole or one.choice)
    ]
    follows = FAULT_RATE in found or REPAIR_H in found
    return [one for one in found if not (follows and one is DOWN_FRACTION)]


def at_scores(figures: Figures, scores: Values) -> Values:
    """Return each input so many standard deviations from its central value.

    The share of nodes that are down keeps its own range, but moves with the fault rate and the repair time.
    """
    widths = {
        one: math.log(figure.high / max(figure.low, figure.high / 100))
        for one in (FAULT_RATE, REPAIR_H)
        if (figure := figures[one]).low < figure.high
    }
    if widths.keys() & scores.keys():
        joint = sum(width * scores.get(one, 0.0) for one, width in widths.items())
        scores = scores | {DOWN_FRACTION: joint / math.hypot(*widths.values())}
    return {
        one: at_score(one, figure, scores[one]) if one in scores else figure.value
        for one, figure in figures.items()
    }


def drawn(figures: Figures, count: int) -> Values:
    """Draw the uncertain inputs. Each has its own stream, so fixing one leaves the others as they were."""
    import numpy as np

    seed = round(figures[SEED].value)
    scores = {
        one: np.random.default_rng([seed, *one.name.encode()]).standard_normal(count)
        for one in uncertain(figures)
    }
    return at_scores(figures, scores)


def sampled(figures: Figures, count: int) -> list[Values]:
    """Return the central values, then `count` draws."""
    import numpy as np

    draws = drawn(figures, count)
    rows = ({one: v[at] if np.ndim(v) else v for one, v in draws.items()} for at in range(count))
    return [at_scores(figures, {}), *rows]
