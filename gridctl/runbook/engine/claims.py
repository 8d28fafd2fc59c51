"""Which plans and runs have chosen which spares. Pure."""

from collections.abc import Iterable, Mapping, Sequence

import msgspec

from gridctl.model.fleet import Spare
from gridctl.model.plans import Plan


class Claims(msgspec.Struct, frozen=True):
    """Claims on spares. A run's spare is taken; an open plan's goes to whichever plan is applied first."""

    runs: Mapping[str, Plan] = {}  #: unfinished run -> its plan
    plans: Sequence[Plan] = ()  #: plans that could still be applied

    def taken(self, spare: Spare) -> str:
        """Describe the run that has taken the spare, or return ""."""
        return next(
            (_describe(f"run {run}", plan) for run, plan in self.runs.items() if _moves_to(plan, spare)), ""
        )

    def wanted(self, spare: Spare, job: str) -> str:
        """Describe another job's plan that chose the spare, or a run that uses its node, or return ""."""
        for plan in self.plans:
            if plan.job != job and _moves_to(plan, spare):
                return f"{_describe(f'plan {plan.id}', plan)} also chose it: the plan applied first gets it"
        for run, plan in self.runs.items():
            if any(move.target.node == spare.node for move in plan.moves):
                return f"{_describe(f'run {run}', plan)} is moving a rank to that node: wait for it to finish"
        return ""

    def notes(self, chosen: Iterable[Spare], job: str) -> list[str]:
        """Return a plan's notes on chosen spares that others also claim because no free one was left."""
        wanted = {f"the spare on {spare.node}": self.wanted(spare, job) for spare in chosen}
        return [f"only {which} is left, and {why}" for which, why in wanted.items() if why]


def _moves_to(plan: Plan, spare: Spare) -> bool:
    return any(move.target.session == spare.session for move in plan.moves)


def _describe(what: str, plan: Plan) -> str:
    return f"{what} ({plan.purpose})"
