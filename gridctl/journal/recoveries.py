"""Fold the journal into the ladder's recoveries, what it has tried in them, and the ends of jobs. Pure."""

from collections import Counter, deque
from dataclasses import dataclass, field

import msgspec

from gridagent.wire.levels import Lowering
from gridctl.detect.job.dead_jobs import FOLLOWS_S, ORDER_S, Ending
from gridctl.model import topics
from gridctl.model.cluster.scheduler import JOB_END
from gridctl.model.records import Audit, Note, RecordData, given
from gridctl.model.recovery.ladder import (
    FAILED_AGAIN,
    LOWERS,
    NEEDS_PERSON,
    NO_RUNG,
    RESUMES,
    UNDOES_GROWTH,
    Fault,
    LadderEvent,
)

#: A home that replaces a lost one still reports the deaths of this long before its first record.
RECENT_S = 86400.0
_EARLIER_MAX = 64


@dataclass
class LadderRecovery:
    """From a job's fault until it trains again or has ended."""

    incident: str
    fault: Fault
    began_unix_s: float
    earlier: list[Fault]  #: of the same launch, oldest first
    tried: list[tuple[str, str]] = field(default_factory=list)  #: rung and run
    refused: dict[str, str] = field(default_factory=dict)  #: rung -> why, the last time
    refusal_codes: dict[str, str] = field(default_factory=dict)  #: rung -> the code of that refusal
    doubted: str = ""  #: the node without which the job is to be tried
    ranks_before_growth: int = 0  #: the size to which the job goes back; 0: it keeps its size
    lowering: Lowering | None = None  #: the level at which the job is to be tried
    has_waited: bool = False
    is_tested: bool = False  #: the job's nodes are, or were
    deadline_unix_s: float = 0.0  #: when the job is given up, unless a rung is tried first; 0: one may be
    gave_up: bool = False
    lacks_rung: bool = False  #: it was given up only for that reason
    exit_status: int = 0  #: with which its processes are to be ended; 0: they are left to wait
    exit_why: str = ""
    needs_person: bool = False  #: it was given up with `NEEDS_PERSON`
    resumed: LadderEvent | None = None  #: a run has given the job its ranks, and its progress is awaited

    @property
    def resumed_unix_s(self) -> float:
        """When that run committed; 0 before."""
        return self.fault.since_unix_s + self.resumed.stalled_s if self.resumed else 0.0

    @property
    def progress_due_unix_s(self) -> float:
        return self.resumed.due_unix_s if self.resumed else 0.0

    @property
    def is_only_reported(self) -> bool:
        """Whether it is a silence about which nothing has been done."""
        return self.fault.kind == "hang" and not (self.tried or self.gave_up or self.resumed)

    def take(self, event: LadderEvent, note: Note) -> None:
        """Fold in an event that concerns this recovery alone."""
        if event.event == "tried":
            self.tried.append((event.rung, event.run))
            self.deadline_unix_s, self.exit_status = 0.0, 0
            self.gave_up = self.lacks_rung = False
        elif event.event == RESUMES:
            self.resumed = event
            self.deadline_unix_s, self.exit_status = 0.0, 0
            self.gave_up = self.lacks_rung = False
        elif event.event == "stuck":
            self.deadline_unix_s = event.due_unix_s
        elif event.event == "refused":
            self.refused[event.rung] = given(note.text)
            self.refusal_codes[event.rung] = topics.refusal_code_of(note)
        elif event.event == "waits":
            self.has_waited = True
        elif event.event == "tests":
            self.is_tested = True
        elif event.event == "doubts":
            self.doubted = event.node
        elif event.event == LOWERS:
            self.lowering = event.lowering
        elif event.event == "gave-up":
            self.gave_up, self.lacks_rung = True, event.code == NO_RUNG
            self.exit_status, self.exit_why = event.status, given(note.text)
            self.needs_person = event.code == NEEDS_PERSON


class Recoveries:
    """A controller that starts goes on from here, so no cap begins anew."""

    def __init__(self) -> None:
        self.open: dict[str, LadderRecovery] = {}  #: by job
        self.restarted_unix_s: dict[str, float] = {}  #: job -> when its ranks were last started again
        self.growth_undone_unix_s: dict[str, float] = {}  #: job -> when it last failed by growing
        self._faults: dict[str, deque[Fault]] = {}

    def take(self, note: Note, t_unix_s: float) -> None:
        """Fold in one note."""
        if note.ladder is None:
            return
        job, event = given(note.job), msgspec.convert(note.ladder, LadderEvent)
        if event.trouble:
            known = self._faults.setdefault(job, deque(maxlen=_EARLIER_MAX))
            earlier = [found for found in known if found.launch == event.trouble.launch]
            self.open[job] = LadderRecovery(given(note.incident), event.trouble, t_unix_s, earlier)
            known.append(event.trouble)
        elif (recovery := self.open.get(job)) is None:
            return
        elif event.event == UNDOES_GROWTH:
            recovery.ranks_before_growth = event.ranks
            self.growth_undone_unix_s[job] = t_unix_s
        else:
            if event.event in (RESUMES, "recovered") and event.rung == "restart":
                self.restarted_unix_s[job] = recovery.fault.since_unix_s + event.stalled_s
            if event.event in ("recovered", FAILED_AGAIN, "ended"):
                self._end(job, event)
            else:
                recovery.take(event, note)

    def losses(self, job: str, since_unix_s: float) -> Counter[str]:
        """Count for each node how often the job has lost it since then."""
        faults = self._faults.get(job, ())
        return Counter(one.node for one in faults if one.kind == "lost" and one.since_unix_s > since_unix_s)

    def _end(self, job: str, event: LadderEvent) -> None:
        recovery = self.open.pop(job)
        if event.event == "ended" and recovery.gave_up:  # whoever starts it again may have fixed it
            del self._faults[job]
        elif event.event == "ended" and recovery.is_only_reported:
            self._faults[job].pop()  # it was only a pause


class JobEnds:
    """The last end that was journaled for each job, and gridctl's own actions that end jobs."""

    def __init__(self) -> None:
        self._began_unix_s = 0.0
        self._last: dict[str, tuple[str, float]] = {}  #: job -> `Ending.session`, when it ended
        #: (action, Slurm's job or a node) -> when, and who ordered it
        self._orders: dict[tuple[str, str], tuple[float, str]] = {}
        self._wanted: dict[str, tuple[float, str]] = {}  #: job -> when its scheduler last ended it, and how

    def take(self, record: RecordData, t_unix_s: float) -> None:
        """Apply one journal record."""
        self._began_unix_s = self._began_unix_s or t_unix_s
        if ended := record.job_end:
            self._last[given(record.job)] = (ended["session"], ended["ended_unix_s"])
        elif isinstance(record, Audit):
            self._take_audit(record, t_unix_s)

    def _take_audit(self, record: Audit, t_unix_s: float) -> None:
        match record:
            case Audit(what=what, state="wanted") if what == JOB_END:
                self._wanted[given(record.job)] = (t_unix_s, given(record.reason))
            case Audit(what="slurm-signal" | "slurm-down", state="begun"):
                self._orders[record.what, str(record.id)] = (t_unix_s, str(record.who))
            case Audit(what="slurm-signal" | "slurm-down", state="failed"):
                self._orders.pop((record.what, str(record.id)), None)

    def is_known(self, ending: Ending) -> bool:
        """Return whether the end of this run, or of a later one, is in the journal."""
        session, ended_unix_s = self._last.get(ending.job, ("", float("-inf")))
        return ending.session == session or ending.started_unix_s <= ended_unix_s

    def predates_journal(self, ending: Ending, now_unix_s: float) -> bool:
        """Return whether the job ended well before this home began to watch: agents keep exits for a week."""
        return ending.ended_unix_s < (self._began_unix_s or now_unix_s) - RECENT_S

    def ended_on_purpose(self, ending: Ending) -> str:
        """Return how a scheduler or launcher has ended this run of the job, or ""."""
        t_unix_s, why = self._wanted.get(ending.job, (0.0, ""))
        return why if ending.started_unix_s <= t_unix_s <= ending.ended_unix_s + FOLLOWS_S else ""

    def ordered_by(self, ending: Ending) -> str:
        """Return who had gridctl end the job in Slurm just before its first exit, or ""."""
        keys = {("slurm-signal", ended.of.allocation) for ended in ending.exits}
        keys |= {("slurm-down", ended.node) for ended in ending.exits}
        for t_unix_s, who in (self._orders[key] for key in sorted(keys & self._orders.keys())):
            if -ORDER_S <= ending.exits[0].of.t_unix_s - t_unix_s <= FOLLOWS_S:
                return who
        return ""
