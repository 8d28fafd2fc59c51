"""The one recommended pool of spares."""

from gridctl.finops.figure import Figure, exact, weakest
from gridctl.finops.inputs.common import NODES, SPARES
from gridctl.finops.inputs.spares import CONFIDENCE
from gridctl.finops.inputs.spend import (
    CHECKPOINT_INTERVAL_S,
    FORECAST_INPUTS,
    JOB_NODES,
    SPARE_PRICES,
    TIME_INPUTS,
)
from gridctl.finops.record import Record
from gridctl.finops.scenario import Scenario
from gridctl.finops.spend.expected import Expected
from gridctl.finops.spend.values import at_scores, completed


def recommended(scenario: Scenario, record: Record) -> Figure:
    """Return the pool of least total cost, or that for a confidence that was set. Raises `UsageError`."""
    free = Scenario({name: one for name, one in scenario.figures.items() if name != SPARES.name})
    figures = completed(job_fitted(free), record, FORECAST_INPUTS)
    if scenario.configured(CONFIDENCE):
        return figures[SPARES]
    central = at_scores(figures, {})
    size = Expected(central).best({}, [central[CHECKPOINT_INTERVAL_S]])[SPARES]
    source = weakest(figures[one] for one in (*TIME_INPUTS, *SPARE_PRICES))
    return exact(size, SPARES.unit, source, "the least total cost")


def job_fitted(scenario: Scenario) -> Scenario:
    """Cut a file's job to the nodes asked about, for commands that have no --job-nodes."""
    job, nodes = scenario.get(JOB_NODES), scenario[NODES]
    return scenario.overridden({JOB_NODES.name: nodes}) if job and job.value > nodes.value else scenario


def with_pool(scenario: Scenario, record: Record) -> Scenario:
    """Return the scenario with the recommended pool, unless it has one. Raises `UsageError`."""
    if scenario.get(SPARES):
        return scenario
    return scenario.overridden({SPARES.name: recommended(scenario, record)})
