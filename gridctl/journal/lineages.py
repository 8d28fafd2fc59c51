"""Fold the journal into what each job's last processes have descended from. Pure.

A slot is not signed, and says nothing of its history. So only the journal can tell that it continues a job.
"""

from dataclasses import dataclass, field

from gridctl.assess.checkpoints import Rewinds
from gridctl.model.plans import Plan, Request
from gridctl.model.records import Audit, StepRecord


@dataclass
class Lineage:
    """Processes that were started together, and those that have taken ranks over from them."""

    sessions: set[str]  #: the last that are known
    nodes: set[str] = field(default_factory=set)  #: all on which they have run
    checkpoints: str = ""  #: the series
    snapshots: str = ""  #: likewise; at the level `live`, slots belong to it
    rewinds: Rewinds = field(default_factory=list)  #: of the snapshots' series
    is_given_up: bool = False  #: a restart was to leave their last steps behind


class Lineages:
    """The last lineage of each job."""

    def __init__(self) -> None:
        self.by_job: dict[str, Lineage] = {}

    def take_step(self, plan: Plan, record: StepRecord) -> None:
        """Fold in a step of a run. One that has only been started may have had its effect."""
        if record.state not in ("started", "done"):
            return
        request = plan.request or Request()
        if plan.traits.restarts:
            if record.step == "stop" and (request.before_step >= 0 or request.skips is not None):
                self.by_job.setdefault(plan.job, Lineage(set())).is_given_up = True
        elif plan.traits.cutover and record.step == "cut":
            self._take_cutover(plan, request, is_done=record.state == "done")
        else:
            self._take_orders(plan, record.step)

    def take_audit(self, audit: Audit) -> None:
        """Fold in an audit record. A restore begins a lineage, which keeps only the slots that it loaded."""
        details = audit.rest
        if (audit.what, audit.state) != ("checkpoint-restore", "committed") or "into" not in details:
            return
        before = self.by_job.get(details["into"])
        (series,) = details["rewinds"]
        lineage = self.by_job[details["into"]] = Lineage({details["session"]}, checkpoints=series)
        if before and before.checkpoints == series and "slots" in details:
            lineage.nodes = before.nodes
            lineage.snapshots = before.snapshots
            lineage.rewinds = before.rewinds

    def _take_cutover(self, plan: Plan, request: Request, *, is_done: bool) -> None:
        """A recovery that has failed abandons no step, unless it was asked for an earlier state."""
        lineage = self._of(plan)
        is_asked = request.traits.rolls_back or request.source or max(request.step, request.before_step) >= 0
        if (step := plan.back_to_step) is not None and (is_done or is_asked):
            lineage.rewinds.append((0, plan.epoch_from, step))

    def _take_orders(self, plan: Plan, name: str) -> None:
        for call in (call for step in plan.steps if step.name == name for call in step.calls[:1]):
            if call.kind == "job.checkpoint":
                self._of(plan).checkpoints = call.args["series"]
            elif call.kind == "job.replicate":
                lineage = self._of(plan)
                if lineage.snapshots not in ("", call.args["series"]):
                    lineage.rewinds = []
                lineage.snapshots = call.args["series"]

    def _of(self, plan: Plan) -> Lineage:
        """Return the lineage of the plan's members. Without a known process, it is another run's."""
        sessions = {member.session for member in plan.members} - {""}
        lineage = self.by_job.get(plan.job)
        if lineage is None or lineage.sessions.isdisjoint(sessions):
            lineage = self.by_job[plan.job] = Lineage(sessions)
        lineage.sessions = sessions
        lineage.nodes |= {member.node for member in plan.members}
        return lineage
