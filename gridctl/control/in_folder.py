"""The controllers of a job of `gridctl launch`: the leader of one term, and the reader of its history.

usage: python -m gridctl.control.in_folder HOME SOCKET [TERM LISTEN]
"""

import asyncio
import sys
from contextlib import suppress
from pathlib import Path

from gridagent.common.journal import JournalError
from gridagent.common.lifeline import stop_event
from gridctl.common.job_folder import JobFolder, Term
from gridctl.control.controller import Controller
from gridctl.control.fleet.polling.own_node import OwnNodeFile
from gridctl.control.fleet.ports import SYSTEM_PORTS, Ports
from gridctl.control.fleet.role import FENCES_PER_TERM, Role
from gridctl.control.ladder import records
from gridctl.control.process import prepare_process, run_until
from gridctl.control.runs.unasked import journal_ruling
from gridctl.control.services import Service
from gridctl.errors import GridctlError, Refused
from gridctl.ha.folder import ClosedJournal, FolderJournal, check_term
from gridctl.home import Home
from gridctl.journal.state import close_incident
from gridctl.model.records import Note
from gridctl.trust import IdentityError, TrustError

#: Nobody sends a page after the job's last controller, so it waits this long for its receivers.
_LAST_PAGES_S = 10.0


class FolderRole(Role):
    """Leads for as long as no launcher has created a higher term."""

    def __init__(self, job: JobFolder, term: int) -> None:
        self._job = job
        self._term = term

    @property
    def fence_min(self) -> int:
        return self._term * FENCES_PER_TERM

    def lost_nodes(self) -> set[str]:
        return set(self._record().lost)

    def lost_without_ranks(self) -> set[str]:
        return set(self._record().lost_without_ranks)

    def newest_attempt(self) -> int:
        return self._record().attempt

    def finished_ranks(self, attempt: int) -> dict[str, int]:
        record = self._record()
        return record.finished if record.attempt == attempt else {}

    def check_leads(self) -> None:
        check_term(self._job, self._term)

    def _record(self) -> Term:
        """Return what this term's launcher has last written; an empty record if that cannot be read."""
        with suppress(OSError):
            if record := self._job.files.read(self._job.term_file(self._term), Term):
                return record
        return Term(start=0, node="")


class ReaderRole(Role):
    """Knows what the last leader knew."""

    def __init__(self, job: JobFolder | None) -> None:
        self._job = job

    def lost_nodes(self) -> set[str]:
        with suppress(OSError):
            if self._job and (record := self._job.newest_term()[1]):
                return set(record.lost)
        return set()


class JobController(Controller):
    """It starts once its launcher has won the election, and takes over from the journal."""

    def __init__(self, home: Home, job: JobFolder, term: int, ports: Ports) -> None:
        journal = FolderJournal(home, job, term, lambda path: ports.open_journal(path, ports.clock.unix_s))
        super().__init__(home, role=FolderRole(job, term), journal=journal, ports=ports)
        self._job = job
        self._term = term
        self.notifier.receipts.drain_s = _LAST_PAGES_S
        leader = job.files.read(job.term_file(term), Term) or Term(start=0, node="")
        self._own_node = OwnNodeFile(
            home.state / "own-node.json", leader.node, leader.start, job.files, ports.clock
        )
        self.fleet.poll.inherited = self._own_node.read()

    async def start(self) -> None:
        state = self.fleet.state
        text = f"the job's controller leads, in term {self._term}"
        state.write_once(Note(text=text, key=["term", str(self._term)], rest={"term": self._term}))
        self.autopilot.inherit()
        members = {node.name for node in self.fleet.config.node}
        for incident in list(state.incidents.open()):
            if incident.node and incident.node not in members:
                close_incident(
                    state, incident.id, f"the job has started again, and {incident.node} is judged anew"
                )
        await super().start()

    def _services(self) -> tuple[Service, ...]:
        return (*super()._services(), Service("keeping its own node's status", self._keep_own_node))

    async def _keep_own_node(self) -> None:
        self._own_node.keep(self.fleet.poll.nodes)

    async def close(self) -> None:
        with suppress(GridctlError, OSError):  # the leader has no journal of its own
            record = self._job.files.read(self._job.term_file(self._term), Term)
            if record and record.ruling:
                journal_ruling(self.fleet.state, self._job.name, record.ruling, f"start {record.start}")
            if record and (request := self._job.stop_request(record.start)):
                note = Note(job=self._job.name, text=request.text, key=["stop", str(record.start)])
                self.fleet.state.write_once(note)
                records.end_by_stop(self.fleet.state, self._job.name)
            if record and record.is_ending:
                self.ladder.end_silence(self._job.name)
                self.drain_manager.end_notices()
        with suppress(GridctlError):
            await self.notifier.tick()
        await super().close()


class HistoryReader(Controller):
    """Answers from the journal alone. It calls no node and writes nothing, since the job may start again."""

    def __init__(self, home: Home) -> None:
        super().__init__(home, read_only=True, role=ReaderRole(home.job), journal=ClosedJournal(home))

    async def start(self) -> None:
        """Start no service."""

    async def wait_until(self, stop: asyncio.Event) -> None:
        await stop.wait()

    def _has_journaled_all(self) -> bool:
        return False  # so it stores no cursors


async def _serve(folder: str, socket: str, term: str = "", listen: str = "") -> None:
    stop = stop_event()
    home = Home(Path(folder), Path(folder), socket_file=Path(socket))
    if home.job is None:
        raise Refused("not-possible", f"{folder} does not belong to a job of `gridctl launch`")
    controller = JobController(home, home.job, int(term), SYSTEM_PORTS) if term else HistoryReader(home)
    await run_until(controller, stop, listen or None)


if __name__ == "__main__":
    prepare_process()
    try:
        asyncio.run(_serve(*sys.argv[1:]))
    except (GridctlError, JournalError, TrustError, IdentityError, OSError) as error:
        sys.exit(f"gridctl controller: {error}")
