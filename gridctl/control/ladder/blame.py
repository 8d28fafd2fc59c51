"""Find out by experiment whether a job fails because of a node, of gridctl, or of its script."""

from collections.abc import Iterable

from msgspec.structs import replace

from gridctl.control.fleet.known import KnownFleet
from gridctl.control.incidents.monitor import IncidentMonitor
from gridctl.control.ladder import records
from gridctl.control.maintenance.node_tests import NodeTests
from gridctl.detect.job import faults, own_faults, repeats
from gridctl.detect.job.observation import JobObservation
from gridctl.journal.recoveries import LadderRecovery
from gridctl.model.fleet import spares
from gridctl.model.health.node_tests import PASSED, UNKNOWN
from gridctl.model.recovery.ladder import LOWERS, Fault
from gridctl.model.recovery.launches import Runner

#: The wait for each round of a node test. It is short: a plain bug must end its job within two minutes.
_TEST_S = 25.0
#: The job leaves a node after this many failures in a row, if storage fails only on that node.
_STORAGE_FAILURES = 3


class Blame:
    """Finds out, during one job's recoveries, whether a node or the script causes its failures.

    It tests the job's nodes, and has the next attempt run without a suspect node, or with less of gridctl in
    its ranks. Its methods raise `Refused`.
    """

    def __init__(self, fleet: KnownFleet, monitor: IncidentMonitor, tests: NodeTests, job: str) -> None:
        self._fleet = fleet
        self._state = fleet.state
        self._monitor = monitor
        self._tests = tests
        self._job = job

    async def test_if_due(self, recovery: LadderRecovery, fault: Fault, observed: JobObservation) -> bool:
        """Test the job's nodes if that is due, and return whether they were tested.

        A test is due once in a series of failures. If its result is unknown, it is repeated before the script
        is blamed.
        """
        since_unix_s = repeats.failing_since_unix_s(fault, recovery.earlier)
        if since_unix_s is None or recovery.tried or recovery.is_tested or observed.launch is None:
            return False
        gpus = gpus_by_node(runner for runner in observed.holders.values() if runner.answers)
        known = filter(None, map(self._state.maintenance.tests.get, gpus))
        verdicts = [result.verdict for result in known if result.t_unix_s > since_unix_s]
        is_last_chance = UNKNOWN in verdicts and repeats.script_failure(fault, recovery.earlier)
        if len(verdicts) == len(gpus) and not is_last_chance:
            return False
        self._fleet.checks.may_start(self._job)
        records.note(self._state, self._job, "tests", f"{self._job} keeps failing, so its nodes are tested")
        reason = f"{self._job} keeps failing"
        results = await self._tests.test(gpus, reason, incident=recovery.incident, wait_s=_TEST_S)
        # A shared failure is an outage.
        self._tests.quarantine_failed(result for result in results if not result.is_shared)
        return True

    def failed_nodes(self, observed: JobObservation) -> list[str]:
        """Return the nodes of the job's ranks that have failed a test since it was launched."""
        if observed.launch is None:
            return []
        failed = self._state.maintenance.failed_since(observed.launch.launched_unix_s)
        return sorted(failed & {runner.node.name for runner in observed.holders.values()})

    def soundness(self, observed: JobObservation) -> str:
        """Return what is known of the job's nodes, for the page that blames its script."""
        known = self._state.maintenance.tests
        since_unix_s = observed.launch.launched_unix_s if observed.launch else self._fleet.clock.unix_s()
        results = [known.get(runner.node.name) for runner in observed.holders.values()]
        if results and all(one and one.verdict == PASSED and one.t_unix_s > since_unix_s for one in results):
            return "its nodes have passed their test"
        return "no node is blamed"

    def doubts_node(
        self,
        recovery: LadderRecovery,
        fault: Fault,
        observed: JobObservation,
        verdict: tuple[str, Fault] | None,
    ) -> bool:
        """Have the next attempt run without the only node on which the job has failed, if there is room.

        Returns whether the attempt will do so. `verdict` is the result of `repeats.script_failure`.
        """
        if recovery.doubted:
            return False
        if verdict:
            node, why = repeats.node_to_doubt(fault, recovery.earlier, verdict[1]), verdict[0]
        else:
            is_lasting = len(repeats.in_a_row(fault, recovery.earlier)) >= _STORAGE_FAILURES
            node, why = (
                faults.only_node_without_storage(observed) if is_lasting else "",
                "its storage fails",
            )
        if not (node and has_room_without(node, observed)):
            return False
        text = f"{why}, but only on {node}: the next attempt runs without that node"
        records.note(self._state, self._job, "doubts", text, node=node)
        return True

    def suspects_gridctl(
        self, recovery: LadderRecovery, fault: Fault, first: Fault | None, observed: JobObservation
    ) -> bool:
        """Have the next attempt run one level lower, if gridctl could have caused the failure.

        Returns whether the attempt will do so. `first` is the first of the failures that would be blamed on
        the script; None if the job would be given up only because its restarts are used.
        """
        since_unix_s = (first or fault).since_unix_s
        row = [*(one for one in recovery.earlier if one.since_unix_s >= since_unix_s), fault]
        lowering = own_faults.lowering_for(
            row,
            [runner.of for runner in observed.holders.values() if runner.answers],
            has_checkpoint=self._job in self._state.saved,
            needs_evidence=first is None,
        )
        if lowering is None:
            return False
        text = f"gridctl may be the cause, so {self._job} is tried at the level {lowering.level}"
        records.note(self._state, self._job, LOWERS, text, lowering=lowering)
        return True

    def bad_node(self, recovery: LadderRecovery, now: Fault, observed: JobObservation) -> str:
        """Return a node that still answers but that the ranks must leave, or ""."""
        if stuck := next((r.node.name for r in observed.holders.values() if r.answers and r.of.is_stuck), ""):
            why = f"a process of {self._job} cannot be killed on {stuck}"
            records.blame(self._state, self._job, stuck, why)
            return stuck
        fault = replace(recovery.fault, is_shared=now.is_shared)
        if not fault.node or fault.kind == "lost" or not self._fleet.nodes[fault.node].reachable:
            return ""
        if self.failed_nodes(observed):  # they explain the failure, and no restart puts a rank there
            return ""
        nodes = len({rank.node for rank in (observed.job.ranks if observed.job else ())})
        crashes = repeats.crashes_in_a_row(fault, recovery.earlier, nodes)
        # The error may be the script's and recur elsewhere, so the node is avoided but not blamed.
        if crashes and fault.signature:
            if not recovery.doubted:
                text = f"the same error came twice on {fault.node}: the next attempt avoids it if it can"
                records.note(self._state, self._job, "doubts", text, node=fault.node)
            crashes = 0
        if crashes:
            why = f"the last {crashes} crashes of {self._job} were all on {fault.node}"
            records.blame(self._state, self._job, fault.node, why)
        return fault.node if crashes or self._monitor.verdict(fault.node) == "faulty" else ""


def gpus_by_node(runners: Iterable[Runner]) -> dict[str, list[int]]:
    """Return the GPUs that these runners have on each of their nodes."""
    found: dict[str, set[int]] = {}
    for runner in runners:
        count = runner.node.status.gpus if runner.node.status else 0
        found.setdefault(runner.node.name, set()).update(gpu for gpu in runner.gpus if gpu < count)
    return {name: sorted(gpus) for name, gpus in sorted(found.items())}


def has_room_without(node: str, observed: JobObservation) -> bool:
    """Return whether idle runners and parked spares might take the ranks of a node."""
    if observed.launch is None or observed.launch.restarts >= observed.launch.restarts_max:
        return False
    idle = sum(r.of.rank < 0 and r.node.name != node for r in observed.launch.answering)
    pool = (s for s in spares(observed.nodes.values()) if s.node != node and not s.seat.slot_of)
    needed = sum(runner.node.name == node for runner in observed.holders.values())
    return idle + sum(spare.state == "parked" for spare in pool) >= needed
