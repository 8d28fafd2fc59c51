"""Keep the disruption budgets in step with where the ranks are.

A freeze or a full journal does not stop this: a budget that stood still would block a drain for ever.
"""

import asyncio

from gridctl.common.skipping import skip_if_refused
from gridctl.control.drains.situations import situations
from gridctl.control.fleet.state import FleetState
from gridctl.errors import GridctlError
from gridctl.journal.state import POLICY
from gridctl.model.cluster.drains import Budget
from gridctl.model.cluster.hostlist import compress
from gridctl.model.records import Audit
from gridctl.ports.kubernetes.budgets import Budgets
from gridctl.ports.kubernetes.errors import KubeRefused
from gridctl.runbook.drains.budgets import covers, wanted_budgets
from gridctl.runbook.drains.course import is_overdue

#: How soon a budget that somebody deleted or edited is restored.
_REREAD_S = 15.0


class Guard:
    """One per controller."""

    def __init__(self, fleet: FleetState) -> None:
        self._fleet, self._lock = fleet, asyncio.Lock()
        self._present: dict[str, Budget] = {}
        self._reread_s = 0.0
        self._seen_s: dict[str, float] = {}  #: node -> since when its drain has waited, by the steady clock
        self.problem = ""  #: why the budgets may not be what they should be

    def nodes(self) -> set[str]:
        """Return the nodes that have a guarded pod."""
        return {pod.node for pod in self._fleet.kubernetes.pods.values() if covers(self._present, pod)}

    async def sync(self) -> None:
        """Raises `GridctlError`. A namespace that refuses does not hold up the others."""
        access = self._fleet.config.kubernetes
        if access is None or self._fleet.read_only:
            return
        async with self._lock:
            budgets = Budgets(self._fleet.kubernetes.client, self._fleet.config.fleet.name)
            reread, refusals = bool(self.problem) or self._fleet.clock.monotonic_s() >= self._reread_s, []
            try:
                for namespace in dict.fromkeys(access.namespaces or [""]) if reread else ():
                    refusals += await self._read(budgets, namespace)
                refusals += await self._write_changes(budgets)
                if refusals:
                    raise refusals[0]
            except GridctlError as error:
                self.problem = str(error)
                raise
            self.problem = ""

    async def _read(self, budgets: Budgets, namespace: str) -> list[KubeRefused]:
        try:
            found = await budgets.read(namespace)
        except KubeRefused as error:
            return [error]
        others = {uid: b for uid, b in self._present.items() if namespace not in ("", b.namespace)}
        self._present, self._reread_s = others | found, self._fleet.clock.monotonic_s() + _REREAD_S
        return []

    async def _write_changes(self, budgets: Budgets) -> list[KubeRefused]:
        wanted, refusals = self._wanted(), []
        unseen = {namespace for resource, namespace in self._fleet.kubernetes.problems if resource == "pods"}
        for uid, budget in (self._present | wanted).items():
            old, new = self._present.get(uid), wanted.get(uid)
            if old == new or unseen & {"", budget.namespace}:
                continue
            self._fleet.checks.may_act()
            try:
                await (budgets.change if old and new else budgets.create if new else budgets.delete)(budget)
            except KubeRefused as error:
                refusals.append(error)
                continue
            self._present[uid] = budget
            if new is None:
                del self._present[uid]
            self._journal(budget)
        return refusals

    def _wanted(self) -> dict[str, Budget]:
        fleet = self._fleet
        if not fleet.policy.drains.enabled:
            return {}
        claims = fleet.state.claims(fleet.clock.unix_s())
        sessions = {member.session for plan in claims.runs.values() for member in plan.members}
        # A plan's spare is guarded before the run starts; but a mere plan does not hold up its drain.
        sessions |= {move.target.session for plan in claims.plans for move in plan.moves}
        pods = fleet.kubernetes.pods.values()
        return wanted_budgets(pods, fleet.nodes, self._present, sessions, self._released())

    def _released(self) -> set[str]:
        """Return the drained nodes that are empty or past the deadline, even if that cannot be journaled."""
        fleet, now_s = self._fleet, self._fleet.clock.monotonic_s()
        found = {name: now for name, now in situations(fleet, self.nodes()).items() if now.entry}
        released = {name for name, now in found.items() if now.occupied is False}
        self._seen_s = {name: self._seen_s.get(name, now_s) for name, now in found.items() if now.occupied}
        for name, seen_s in self._seen_s.items():
            drain = fleet.state.waiting_drains.by_node.get(name)
            waited_s = fleet.clock.unix_s() - drain.since_unix_s if drain else now_s - seen_s
            overdue = is_overdue(waited_s, fleet.policy.drains.deadline_s, moving=found[name].moving)
            if overdue or (drain and drain.expired):
                released.add(name)
        return released

    def _journal(self, budget: Budget) -> None:
        pods = self._fleet.kubernetes.pods_by_owner().get(budget.job_uid, [])
        nodes = compress({pod.node for pod in pods if pod.node and covers(self._present, pod)})
        job = f"{budget.namespace}/{budget.job}"
        text = f"the pods of Job {job} on {nodes} are guarded" if nodes else f"no pod of Job {job} is guarded"
        with skip_if_refused(f"journaling the disruption budget of {job}"):
            self._fleet.state.write(Audit(what="kube-budget", who=POLICY, id=job, state="done", text=text))
