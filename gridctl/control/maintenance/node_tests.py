"""Run node tests: for a person, for the ladder, for a node that returns, and for each node with a spare."""

import asyncio
from collections.abc import Iterable, Mapping

import msgspec
from msgspec.structs import replace

from gridagent.wire import plain
from gridagent.wire.node_test import SKIPPED, End, Listen, NodeReport, Part, Run
from gridagent.wire.runner import Rendezvous
from gridctl.assess.node_tests import ROUNDS_MAX, Findings, Trial
from gridctl.common.skipping import skip_if_refused
from gridctl.common.tasks import cancel_all
from gridctl.control.fleet.known import KnownFleet
from gridctl.control.fleet.operations import Operations
from gridctl.control.maintenance.state import QuarantineRecords
from gridctl.errors import Refused
from gridctl.journal.state import POLICY
from gridctl.model.cluster.hostlist import expand
from gridctl.model.fleet import Node, active_ranks, join_names, state_of
from gridctl.model.health.node_tests import FAILED, UNKNOWN, NodeResult, NodeTestRequest
from gridctl.model.records import Audit
from gridctl.runbook.engine import gates
from gridctl.runbook.engine.calls import to_node

#: For one round, which includes an import of torch from a slow file system; and again for the site's check.
WAIT_S = 120.0
_NODES_AT_ONCE, _PARTNERS_MAX = 256, 3
#: A spare whose test has proved nothing is tested again after this long.
_RETEST_S = 6 * 3600.0

#: Node -> the GPUs that the test may use there. None are named on a node that has none.
Gpus = Mapping[str, list[int]]


class NodeTests:
    """One per controller. A node is in one test at a time. Its methods raise `Refused`."""

    def __init__(self, fleet: KnownFleet, ops: Operations, quarantine: QuarantineRecords) -> None:
        self._fleet = fleet
        self._ops = ops
        self._quarantine = quarantine
        self._busy: set[str] = set()
        self._freed = asyncio.Condition()
        self._of_spares: asyncio.Task[None] | None = None

    async def handle(self, request: NodeTestRequest) -> list[NodeResult]:
        """Test the idle nodes that a person names."""
        try:
            names = expand(request.nodes)
        except ValueError as error:
            raise Refused("bad-request", f"nodes: {error}") from None
        gates.check_confirmed(request.nodes, request.gate)
        self._fleet.checks.may_start("fleet")
        nodes = await self._fleet.poll.poll_now(set(names))
        if unknown := set(names) - nodes.keys() or ({"''"} if not names else set()):
            raise Refused("unknown-node", f"the fleet has no node {join_names(unknown)}: see `gridctl nodes`")
        if silent := [name for name in names if not nodes[name].reachable]:
            raise Refused("node-unreachable", f"no answer from {join_names(silent)}: unknown, not failed")
        if busy := [name for name in names if not _is_idle(nodes[name])]:
            remedy = "`gridctl prove JOB --node NODE` tests a GPU while it trains"
            raise Refused("not-idle", f"ranks run on {join_names(busy)}: {remedy}")
        targets = {name: _all_gpus(nodes[name]) for name in names}
        results = await self.test(targets, request.gate.reason, who=request.gate.who)
        self.quarantine_failed(results, request.gate.who)
        return results

    async def tick(self) -> None:
        """Test each node that has a spare once after its boot. No recovery waits for that."""
        fleet = self._fleet
        if self._of_spares and not self._of_spares.done():
            return
        if fleet.read_only or not (fleet.policy.unattended and fleet.policy.pool.enabled):
            return
        excluded = set(expand(fleet.policy.pool.exclude)) | self._busy
        due = [node for name, node in fleet.nodes.items() if name not in excluded and self._is_due(node)]
        if due:
            targets = {node.name: _spare_gpus(node) for node in due[:_NODES_AT_ONCE]}
            self._of_spares = asyncio.create_task(self._test_spares(targets))

    async def close(self) -> None:
        await cancel_all(self._of_spares)

    async def test(
        self, targets: Gpus, reason: str, *, who: str = POLICY, incident: str = "", wait_s: float = WAIT_S
    ) -> list[NodeResult]:
        """Test nodes, with spare nodes as further partners, and journal each result."""
        async with self._freed:
            await self._freed.wait_for(lambda: self._busy.isdisjoint(targets))
            gpus = {**targets, **self._partners(targets)}
            self._busy |= gpus.keys()
        try:
            results = await self._rounds(list(targets), gpus, who, wait_s)
        finally:
            self._busy -= gpus.keys()
            async with self._freed:
                self._freed.notify_all()
        for at, result in enumerate(results):
            status = self._fleet.nodes[result.node].status if result.node in self._fleet.nodes else None
            results[at] = replace(
                result, t_unix_s=self._fleet.clock.unix_s(), boot_id=status.boot_id if status else ""
            )
            audit = Audit(what="node-test", node=result.node, state=result.verdict, text=result.text)
            tested = msgspec.to_builtins(results[at])
            self._fleet.state.write(replace(audit, who=who, reason=reason, incident=incident, tested=tested))
        return results

    def quarantine_failed(self, results: Iterable[NodeResult], who: str = POLICY) -> None:
        """Quarantine each node that has failed."""
        for result in results:
            if result.verdict == FAILED:
                self._quarantine.enter(result.node, f"it has failed its test: {result.why}", who)

    def _is_due(self, node: Node) -> bool:
        if not (node.status and self._is_spare_node(node)):
            return False
        last = self._fleet.state.maintenance.tests.get(node.name)
        is_current = last and (
            last.verdict != UNKNOWN or self._fleet.clock.unix_s() - last.t_unix_s < _RETEST_S
        )
        if last and is_current and last.boot_id == node.status.boot_id:
            return False
        return not self._fleet.state.rollout.why_not_armed(self._fleet.policy, "", [node.name])

    def _is_spare_node(self, node: Node) -> bool:
        """Only GPUs that a spare holds are certainly nobody else's."""
        if node.status is None or not (node.status.spares or node.status.runners):
            return False
        waits = any(spare.state == "parked" for spare in node.status.spares) or any(
            runner.state == "idle" and runner.connected for runner in node.status.runners
        )
        is_in_service = state_of(node) == "ready" and node.name not in self._fleet.state.maintenance.cases
        return waits and is_in_service and _is_idle(node)

    def _partners(self, targets: Gpus) -> Gpus:
        """Return spare nodes of the targets' tenants, those that have passed first."""
        nodes, tests = self._fleet.nodes, self._fleet.state.maintenance.tests
        tenants = {nodes[name].tenant for name in targets}
        free = [
            node
            for name, node in nodes.items()
            if name not in targets and name not in self._busy and node.tenant in tenants
            if self._is_spare_node(node)
        ]
        free.sort(key=lambda node: node.name not in tests or tests[node.name].verdict == UNKNOWN)
        return {node.name: _spare_gpus(node) for node in free[:_PARTNERS_MAX]}

    async def _test_spares(self, targets: Gpus) -> None:
        with skip_if_refused("testing the nodes that have spares", repeats=True):
            self._fleet.checks.may_start("fleet")
            self.quarantine_failed(await self.test(targets, "it has a spare"))

    async def _rounds(self, targets: list[str], gpus: Gpus, who: str, wait_s: float) -> list[NodeResult]:
        nodes = {name: self._fleet.nodes[name] for name in gpus}
        kinds = {
            name: f"{node.tenant} {node.status and node.status.gpu_model}" for name, node in nodes.items()
        }
        findings = Findings(targets, kinds)
        at_once = asyncio.Semaphore(_NODES_AT_ONCE // 2)

        async def run_pair(pair: tuple[str, str]) -> list[Trial]:
            order = Run(self._fleet.state.new_id(size_bytes=8), wait_s=wait_s)
            orders = {
                name: replace(
                    order, gpus=gpus[name], has_check=name in targets and not findings.has_run(name)
                )
                for name in filter(None, pair)
            }
            async with at_once:
                return await self._run_together([(nodes[name], one) for name, one in orders.items()], who)

        for _ in range(ROUNDS_MAX):
            if not (pairs := findings.next_pairs()):
                break
            findings.add([one for trials in await asyncio.gather(*map(run_pair, pairs)) for one in trials])
        return findings.results()

    async def _run_together(self, sides: list[tuple[Node, Run]], who: str) -> list[Trial]:
        """Test one node, or two as a pair. Both are asked first, so that neither waits in vain."""
        names = [node.name for node, _ in sides]
        if len(sides) == 2:
            ports = await asyncio.gather(*(self._listen(node, order, who) for node, order in sides))
            if all(ports):
                hosts = (True, False)
                pairs = zip(sides, hosts, strict=True)
                sides = [
                    (node, replace(order, partner=ports[0], hosts=is_host))
                    for (node, order), is_host in pairs
                ]

        async def run_side(node: Node, order: Run) -> NodeReport:
            report = await self._run(node, order, who)
            if report.gave_way and order.partner:
                await self._end(next(other for other, _ in sides if other is not node), order, who)
            return report

        reports = await asyncio.gather(*(run_side(node, order) for node, order in sides))
        partners = reversed(names) if len(sides) == 2 else [""]
        return [Trial(*side) for side in zip(names, partners, reports, strict=True)]

    async def _listen(self, node: Node, order: Run, who: str) -> Rendezvous | None:
        with skip_if_refused(f"preparing the test of {node.name}"):
            value = await self._ops.run(
                to_node(node, "test.listen", "", plain(Listen(order.test)), 10.0), who
            )
            found = msgspec.convert(value, Rendezvous)
            return found if found.port else None
        return None

    async def _end(self, node: Node, order: Run, who: str) -> None:
        """Keep a node from waiting for its partner until the test's deadline."""
        with skip_if_refused(f"ending the test of {node.name}"):
            await self._ops.run(to_node(node, "test.end", "", plain(End(order.test)), 10.0), who)

    async def _run(self, node: Node, order: Run, who: str) -> NodeReport:
        try:
            value = await self._ops.run(
                to_node(node, "test.run", "", plain(order), 2 * order.wait_s + 10), who
            )
        except Refused as error:
            return NodeReport(product=Part(SKIPPED, error.text.removeprefix(f"{node.name}: ")))
        return msgspec.convert(value, NodeReport)


def _is_idle(node: Node) -> bool:
    status = node.status
    if status is None or active_ranks(node) or status.rehearsal:
        return False
    is_taken = any(spare.state not in ("parked", "spent") for spare in status.spares)
    return not (is_taken or any(runner.state == "running" and not runner.gone for runner in status.runners))


def _all_gpus(node: Node) -> list[int]:
    return list(range(node.status.gpus if node.status else 0))


def _spare_gpus(node: Node) -> list[int]:
    held: set[int] = set()
    if status := node.status:
        held.update(*(spare.gpus for spare in status.spares), *(runner.gpus for runner in status.runners))
    return sorted(held.intersection(_all_gpus(node))) or _all_gpus(node)
