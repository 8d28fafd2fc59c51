"""Tell the ranks that start with --auto-resume whether their job has a checkpoint."""

import asyncio
import logging
from collections import defaultdict

from msgspec.structs import replace

from gridagent.wire import plain
from gridagent.wire.preemption import StartAnswer
from gridctl.assess.checkpoints import how_to_start
from gridctl.common.skipping import skip_if_refused
from gridctl.common.tasks import end_tasks
from gridctl.control.fleet.state import FleetState
from gridctl.errors import GridctlError
from gridctl.journal.state import POLICY
from gridctl.model.fleet import active_ranks
from gridctl.model.records import Note
from gridctl.runbook.engine.calls import to_node

_RETRY_S = 2.0
#: The ranks of one start ask in many batches.
_NOTE_EACH_S = 600

log = logging.getLogger("gridctl.control")


class Starts:
    """No rank trains before all have been answered, so all get the same answer."""

    def __init__(self, fleet: FleetState) -> None:
        self._fleet = fleet
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._told: dict[str, str] = {}  #: token -> the last reason that it was given

    def tick(self) -> None:
        """Start to answer each job that has a rank waiting."""
        waiting: dict[str, dict[str, list[str]]] = defaultdict(lambda: defaultdict(list))
        for node in self._fleet.nodes.values():
            for token, job in node.status.starting.items() if node.reachable and node.status else ():
                waiting[job][node.name].append(token)
        tokens = {token for by_node in waiting.values() for some in by_node.values() for token in some}
        self._told = {token: why for token, why in self._told.items() if token in tokens}
        self._tasks = {job: task for job, task in self._tasks.items() if not task.done()}
        for job in waiting.keys() - self._tasks.keys() if not self._fleet.read_only else ():
            self._tasks[job] = asyncio.create_task(self._answer(job, waiting[job]))

    async def close(self) -> None:
        await end_tasks(*self._tasks.values())

    async def _answer(self, job: str, tokens: dict[str, list[str]]) -> None:
        fleet = self._fleet
        try:
            answer = await self._decide(job)
            key = ["start", job, answer.why, str(int(fleet.clock.unix_s() // _NOTE_EACH_S))]
            verb = {"resume": "resumes", "fresh": "starts fresh", "wait": "cannot start yet"}[answer.how]
            fleet.state.write_once(Note(job=job, text=f"{job} {verb}: {answer.why}", key=key))
            await asyncio.gather(*(self._tell(name, job, some, answer) for name, some in tokens.items()))
            await fleet.poll.poll_now(set(tokens))
            if answer.how != "wait":
                return
        except GridctlError as error:
            log.warning("the start of %s: %s", job, error)
        await asyncio.sleep(_RETRY_S)

    async def _decide(self, job: str) -> StartAnswer:
        fleet = self._fleet
        for node in fleet.nodes.values():
            for rank in active_ranks(node):
                if rank.job == job and not rank.protection.sessionless:
                    return StartAnswer(
                        [], "wait", f"rank {rank.rank} of a job of that name runs on {node.name}"
                    )
        return how_to_start(job, await fleet.catalogs.of(job), fleet.state.marks)

    async def _tell(self, name: str, job: str, tokens: list[str], answer: StartAnswer) -> None:
        if new := [token for token in tokens if self._told.get(token) != answer.why]:
            call = to_node(
                self._fleet.nodes[name], "job.start", job, plain(replace(answer, tokens=new)), 10.0
            )
            with skip_if_refused("telling a rank where it resumes", repeats=True):  # it asks again
                await self._fleet.ops.run(call, POLICY)
                self._told |= dict.fromkeys(new, answer.why)
