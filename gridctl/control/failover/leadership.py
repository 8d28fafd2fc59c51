"""The role of one controller among several."""

import asyncio
import logging
import time
from collections.abc import Callable
from contextlib import suppress

from gridagent.common.journal import JournalError
from gridctl.config.ha_settings import Settings
from gridctl.control.fleet.role import FENCES_PER_TERM, NotLeader, Role
from gridctl.errors import Refused
from gridctl.ha.cluster import CUT_OFF, REPORT_S, Cluster
from gridctl.ha.database import NoDatabase
from gridctl.ha.election import Election
from gridctl.ha.files import CONFLICT, SharedFiles
from gridctl.ha.journal import PostgresJournal, fetch
from gridctl.home import Home
from gridctl.journal.state import JournalState

PULSE_S = 0.1
FOLLOW_S = 0.25
#: A request waits this long for the database, and is then served from what is known.
ADMIT_S = 3.0
#: Controllers notice at different moments that all nodes are down, which is no reason for a fail-over.
CUT_OFF_REPORTS = 3
#: These records may rely on a file that was just written: an escrow key, a spent token, a signature.
_AFTER_FILES = ("plan", "audit")

log = logging.getLogger("gridctl.control")


class Leadership(Role):
    """Keeps the home's journal and files current, and stands for election unless `read_only`."""

    def __init__(self, home: Home, settings: Settings, *, read_only: bool) -> None:
        self.settings, self._read_only = settings, read_only
        self.cluster = Cluster.of(home)  #: for threads; appends have a session of their own
        self._writer = Cluster.of(home)
        self._files = SharedFiles(home)
        self.journal = PostgresJournal(self._writer, home.journal)
        self.journal.before_append = self._before_append
        self._election = Election(self.cluster, settings)
        self._changed, self._refreshing = asyncio.Event(), asyncio.Lock()
        self._state: JournalState | None = None
        self._leader = self._problem = ""
        self._urls: list[str] = []
        self._report_due_s = 0.0
        self._term = 0
        self.is_cut_off: Callable[[], bool] = lambda: False  #: from every node
        self._cut_off_reports = 0  #: in a row, while another controller was not
        with suppress(NoDatabase, OSError):  # a broken file may have been repaired elsewhere meanwhile
            self._sync_files(self.cluster)
            for hazard in self.cluster.database.hazards():
                log.warning("%s", hazard)

    @property
    def term(self) -> int:
        """The term in which this controller leads, or 0."""
        return self._term if self._election.term() == self.journal.term == self._term else 0

    @property
    def name(self) -> str:
        return "leader" if self.term else "standby"

    @property
    def leader(self) -> str:
        own = self.settings.url
        return own if self.term else "" if self._leader == own else self._leader

    @property
    def urls(self) -> list[str]:
        return self._urls

    @property
    def problem(self) -> str:
        return self._problem

    @property
    def fence_min(self) -> int:
        return self._term * FENCES_PER_TERM

    async def admit(self, *, write: bool) -> None:
        if not self._problem and (write or not self.term):
            await asyncio.wait([asyncio.create_task(self.refresh())], timeout=ADMIT_S)
        if write and self._problem:
            raise NoDatabase(f"nothing was done, and training goes on: {self._problem}")
        if write and not self.term:
            who = f"the leader is {self.leader}" if self.leader else "no leader is elected yet"
            raise NotLeader(f"nothing was done: {self.settings.url} is a standby, and {who}", self.leader)

    def check_leads(self) -> None:
        # Never `NotLeader`: a part of the request may be done, so no client may repeat it unasked.
        if not self.term:
            raise Refused("fenced", self._problem or "this controller is not the leader any more")

    async def attach(self, state: JournalState) -> None:
        """Fold the other leaders' records into `state`, from now on."""
        self._state = state
        await self.refresh()

    async def campaign(self) -> None:
        """Run until cancelled. Raises `GridctlError` if the election breaks down."""
        loop = asyncio.get_running_loop()
        loop.add_reader(self._election.fileno(), self._on_beat)
        try:
            while True:
                gives_way = self._cut_off_reports >= CUT_OFF_REPORTS
                self._election.pulse(fit=not (self._problem or self._read_only or gives_way))
                self._on_beat()
                await asyncio.sleep(PULSE_S)
        finally:
            loop.remove_reader(self._election.fileno())

    async def follow(self) -> None:
        """Run until cancelled."""
        while True:
            await asyncio.sleep(FOLLOW_S)
            await self.refresh()

    async def wait_elected(self) -> None:
        """Return once this controller has the lock, every earlier record and the current files."""
        while True:
            self._changed.clear()
            if term := self._election.term():
                await self.refresh()
                if not self._problem:
                    self.journal.term = self._term = term
                    return
                self._election.resign(term)
            await self._changed.wait()

    async def wait_deposed(self) -> None:
        while self.term:
            self._changed.clear()
            await self._changed.wait()

    def resign(self) -> None:
        self.journal.term = 0
        self._election.resign(self._term)

    def close(self) -> None:
        self._election.close()
        self._writer.close()
        self.cluster.close()

    async def refresh(self) -> None:
        """Copy what is new in the database, and set `problem`."""
        assert self._state is not None
        async with self._refreshing:
            due = time.monotonic() >= self._report_due_s
            try:
                await self._copy(self._state, scan=due or bool(self._problem))
                problem = self._state.damage
            except (NoDatabase, JournalError, OSError) as error:
                problem, self._leader = str(error), ""
            if problem != self._problem:
                log.warning("%s", f"TAKING NO ACTION: {problem}" if problem else "the database is back")
            self._problem = problem
            self._state.continuity.expected = not problem and bool(self._leader or not self._read_only)
            if due:
                self._report_due_s = time.monotonic() + REPORT_S
                with suppress(NoDatabase):
                    await self._report(self._state.seq)

    async def _report(self, seq: int) -> None:
        problem = self._problem
        if not problem and self._read_only:
            problem = "it is read-only"
        if not problem and self.is_cut_off():
            problem = CUT_OFF
        await asyncio.to_thread(self.cluster.report, self.settings.url, seq, problem)
        members = await asyncio.to_thread(self.cluster.members) if problem == CUT_OFF else []
        better = [member.url for member in members if member.role != "silent" and not member.problem]
        self._cut_off_reports = self._cut_off_reports + 1 if better else 0
        if self._cut_off_reports == CUT_OFF_REPORTS:
            log.warning("this controller gives way: %s, unlike %s", CUT_OFF, better[0])

    async def _copy(self, state: JournalState, *, scan: bool) -> None:
        while True:
            found, lines = await asyncio.to_thread(fetch, self.cluster, state.seq, state.head)
            for line in lines:  # one by one, so that a full disk leaves none mirrored but not folded
                state.follow(self.journal.take([line]))
            if state.seq >= found.last_seq:
                break
        if found.closed_by:
            raise self.cluster.unusable(f"`gridctl ha disable` was begun on {found.closed_by}")
        self._leader, self._urls = found.leader, found.urls
        if scan or found.files_version != self._files.version:
            await asyncio.to_thread(self._sync_files, self.cluster)

    def _on_beat(self) -> None:
        self._election.term()  # empties the pipe
        self._changed.set()

    def _before_append(self, kind: str) -> None:
        self.check_leads()
        try:
            lost = self._sync_files(self._writer) if kind in _AFTER_FILES else []
        except (NoDatabase, OSError) as error:
            self.resign()
            raise Refused("journal", str(error)) from error
        if lost:
            raise Refused("not-now", f"{lost[0]} was just changed on another controller too; try again")

    def _sync_files(self, cluster: Cluster) -> list[str]:
        for name in (lost := self._files.sync(cluster)):
            log.warning("%s was changed elsewhere first; this home's version is in %s", name, name + CONFLICT)
        return lost
