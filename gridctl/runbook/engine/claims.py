"""Which plans and runs have chosen which spares. Pure."""

from collections.abc import Iterable, Mapping, Sequence

import msgspec

from gridctl.model.fleet import Spare
from gridctl.model.plans import Plan


class Claims(msgspec.Struct, frozen=True):
    """Whose plans have chosen spares: a run's is gone, an open plan's may still be had, but by one only."""

    runs: Mapping[str, Plan] = {}  #: a run that has not ended -> its plan
    plans: Sequence[Plan] = ()  #: such as could still be applied

    def taken(self, spare: Spare) -> str:
        """The run that has the spare; "" for none."""
        return next(
            (_of(f"run {run}", plan) for run, plan in self.runs.items() if _moves_to(plan, spare)), ""
        )

    def wanted(self, spare: Spare, job: str) -> str:
        """Who else counts on the spare, or for now on its node, as a plan for `job` says; "": nobody."""
        for plan in self.plans:
            if plan.job != job and _moves_to(plan, spare):
                return f"{_of(f'plan {plan.id}', plan)} has chosen it too: whichever is applied first has it"
        for run, plan in self.runs.items():
            if any(move.target.node == spare.node for move in plan.moves):
                return f"{_of(f'run {run}', plan)} moves a rank to that node: wait for its end"
        return ""

    def notes(self, chosen: Iterable[Spare], job: str) -> list[str]:
        """What a plan for `job` says where no spare was left that nobody else counts on."""
        wanted = {f"the spare on {spare.node}": self.wanted(spare, job) for spare in chosen}
        return [f"no other spare is left than {which}, and {why}" for which, why in wanted.items() if why]


def _moves_to(plan: Plan, spare: Spare) -> bool:
    return any(move.target.session == spare.session for move in plan.moves)


def _of(what: str, plan: Plan) -> str:
    return f"{what} ({plan.purpose})"
