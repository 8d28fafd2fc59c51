"""Moments, flags and questions that the tests of standbys and recovery sources share."""

from gridctl.model.plans import Plan
from support.fleets.fleet import Job

YES = ("--yes", "--reason", "a drill")


def named(case: object) -> object:
    return "-".join((case.kind, *case.args)) if isinstance(case, Job) else case


MOMENTS = ("start", "forward", "backward", "late", "tail", "ended", "slot")


EVERY = 5
#: So many faults within a minute would rightly trip the breaker and quarantine the nodes.
MANY_FAULTS = "caps = {rack_hour = 32, fleet_hour_min = 32}\nquarantine.faults_30d = 1000\n"


def chosen(plan: Plan) -> list[str]:
    return [source.name for source in plan.sources if source.chosen]
