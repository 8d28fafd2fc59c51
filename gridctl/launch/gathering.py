"""Wait in the job's folder for the other nodes. The first of them then starts the job, and seats all."""

import contextlib
import ipaddress
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
from msgspec.structs import replace

from gridagent.common.plural import plural
from gridagent.inject.framework_saves.saves import can_resume, newest_save_unix_s
from gridagent.inject.levels.stack import visible_gpu
from gridagent.wire.levels import CHECKPOINT, LEVELS, LIVE, LOOP, RESTART, Lowering
from gridctl.common.job_folder import JOBS, LEADER_SILENT_S, STALE_S, Ending, JobFolder
from gridctl.common.job_progress import Line
from gridctl.errors import ConfigError, GridctlError, UsageError
from gridctl.launch import address, folder_test, jobs, levels, settings
from gridctl.launch.hosting.meeting import Meeting
from gridctl.launch.notices import NOTIFY_IGNORED, LaunchFailed, folder_problem
from gridctl.launch.ports import Ports
from gridctl.launch.records import Applicant, Seat, Start, start_file
from gridctl.launch.request import Place
from gridctl.launch.script import Script
from gridctl.launch.waiting_room import WaitingRoom, node_name
from gridctl.model.cluster import hostlist
from gridctl.model.recovery.protection import Protect, table_for

#: Training does not wait longer for its spares: they can join later.
_SPARES_S = 3.0
#: From this long before the deadline, every node looks who is there, since the first may be the missing one.
_LAST_LOOK_S = 3.0
#: A node that has been claimed waits this long for its seat.
_SEAT_S = 120.0
_REMIND_S = 15.0
_EXIT_FAILED, _EXIT_USAGE = 1, 2
#: Unlike 143, a Job's failure policy does not take this for a signal that is worth another pod.
_EXIT_CANCELLED = 130
_CANNOT_LOAD = (
    "STEPS WILL BE REPEATED: the level restart cannot load what gridctl has saved. Only the script's own"
    " checkpoint is left; `--protect checkpoint` would lose nothing"
)


@dataclass(frozen=True)
class Launch:
    """One launcher's command line, resolved."""

    ports: Ports
    top: Path  #: the folder
    place: Place
    script: Script
    wish: jobs.Wish
    ranks_per_node: int
    master_addr: str  #: as given; "": rank 0's own address
    master_port: int  #: as given; 0: any
    notify: str
    node_check: str = ""  #: a shell command
    protect: str = ""  #: a level, or "auto"; "": as the policy says
    bucket: str = ""  #: the URL of the folder, of which `top` is then only this node's copy
    full_folder: str = ""  #: the job's, which has no room; `top` is then a temporary one
    line: Line = field(default_factory=Line)
    has_resume_args: bool = False
    watches_loop: bool = False  #: as in `Start`

    @property
    def world_size(self) -> int:
        """At the job's full size."""
        return self.place.nodes * self.ranks_per_node


def gather(
    launch: Launch, own: Applicant, is_cancelled: Callable[[], bool], meeting: Meeting | None = None
) -> Seat | None:
    """Return this launcher's seat; None if it was cancelled first. Raises `LaunchFailed` or `OSError`."""
    if not launch.place.group:
        return _begin(launch, [own], folder_test.own_lack(launch.ports.files, launch.top / JOBS, own.token))[
            0
        ]
    room = WaitingRoom(launch.top, launch.place.group, launch.ports, is_new=launch.place.shares_log)
    try:
        return _Gathering(launch, own, room, is_cancelled, meeting).wait()
    finally:
        room.withdraw(own.token)
        if launch.place.shares_log:
            with contextlib.suppress(OSError):  # the last to leave succeeds
                room.path.rmdir()


def line_up(applicants: Sequence[Applicant], place: Place, *, is_late: bool) -> list[Applicant]:
    """Return the launchers by position, or none while too few are there to train. Pure.

    Each node gets its own node rank. With `is_late`, a spare takes the place of one that has not come, and
    a job with a range of sizes makes do with the nodes that are there.
    """
    by_index: dict[int, Applicant] = {}
    for applicant in applicants:
        if applicant.index is not None:
            by_index.setdefault(applicant.index, applicant)
    free = [applicant for applicant in applicants if applicant.index is None]
    spares = [applicant for index, applicant in sorted(by_index.items()) if index >= place.nodes]
    chosen = []
    for index in range(place.nodes):
        others = free or (spares if is_late else [])
        if index not in by_index and not others:
            present = [*by_index.values(), *(one for one in applicants if one.index is None)]
            present.sort(key=lambda one: place.total if one.index is None else one.index)
            return present if is_late and place.nodes_at_start(len(present)) else []
        chosen.append(by_index.get(index) or others.pop(0))
    return [*chosen, *spares, *free][: place.total]


class _Gathering:
    def __init__(
        self,
        launch: Launch,
        own: Applicant,
        room: WaitingRoom,
        is_cancelled: Callable[[], bool],
        meeting: Meeting | None,
    ) -> None:
        self._meeting = meeting
        self._is_cancelled = is_cancelled
        self._launch = launch
        self._ports = launch.ports
        self._place = launch.place
        self._own = own
        self._room = room
        self._present: list[Applicant] = []
        self._enough_s: float | None = None  #: since when enough nodes are there to train
        self._smaller_s: float | None = None  #: since when enough are there for a smaller size
        self._running = ""  #: the job of this group that is still running
        self._saw_running_s = 0.0

    def wait(self) -> Seat | None:
        place, began_s = self._place, self._ports.clock.monotonic_s()
        has_reminded = False
        while not self._is_cancelled():
            waited_s = self._ports.clock.monotonic_s() - began_s
            self._own = replace(
                self._own,
                beat=self._own.beat + 1,
                probed=folder_test.answer(self._ports.files, self._room, self._own),
            )
            self._room.apply(self._own)
            if (
                not self._own.index
                or self._launch.bucket
                or waited_s > min(_REMIND_S, place.join_s, place.last_call_s) - _LAST_LOOK_S
            ):
                self._look(is_late=waited_s > place.join_s)
            if seat := self._room.seat_of(self._own.token) or self._seat_if_finished():
                return seat
            is_first = self._present[:1] and self._present[0].token == self._own.token
            if waited_s > _REMIND_S and not has_reminded and (is_first or not place.shares_log):
                has_reminded = True
                self._ports.say(f"waiting up to {place.join_s:g} s: {self._why_waiting()}")
            if waited_s > place.join_s + _LAST_LOOK_S:
                is_claimed = f"{self._own.token}.claim" in self._ports.files.names(self._room.path)
                if not is_claimed or waited_s > place.join_s + _SEAT_S:
                    raise LaunchFailed(self._gave_up())
            self._ports.clock.sleep(min(1.0, max(0.03, waited_s / 20, place.total / 500)))
        return None

    def _seat_if_finished(self) -> Seat | None:
        """Kubernetes replaces a lost pod also after the others have finished, and waits for its success."""
        if not self._place.started_by.replaces_launchers or self._own.beat % 10 != 1:
            return None
        launch = self._launch
        wanted = jobs.describe(
            launch.script, launch.wish, launch.world_size, in_site_fleet=False, clock=self._ports.clock
        )
        try:
            jobs.check_not_finished(launch.top, wanted, self._place, self._ports)
        except jobs.AlreadyFinished as finished:
            return _finished(finished)
        return None

    def _look(self, *, is_late: bool) -> None:
        """If this is the first of the launchers that wait, start the job once that is due."""
        self._present = self._room.applicants()
        first = next((one for one in self._present if not one.is_guest), None)
        if first is None or first.token != self._own.token:
            return
        chosen = line_up(self._present, self._place, is_late=is_late or self._has_had_last_call())
        if len(chosen) == 1 and not self._may_start_alone():
            chosen = []
        if odd := next((one for one in self._present if not one.has_flags_of(self._own)), None):
            self._refuse(_EXIT_USAGE, _disagreement(self._own, odd))
        elif not chosen:
            self._enough_s = None
            if is_late:
                self._refuse(_EXIT_FAILED, self._gave_up())
        else:
            self._enough_s = self._enough_s or self._ports.clock.monotonic_s()
            is_due = (
                len(chosen) == self._place.expected
                or self._ports.clock.monotonic_s() - self._enough_s > _SPARES_S
            )
            if is_due and self._room.claim(chosen):
                self._start(chosen)

    def _may_start_alone(self) -> bool:
        """The others may be training in a folder of their own, unless this one has served them before."""
        if self._meeting is None or self._meeting.is_master or self._place.shares_log:
            return True
        return jobs.was_shared(
            self._launch.top, self._launch.wish.name or self._launch.script.name, self._ports
        )

    def _is_host(self, chosen: list[Applicant]) -> bool:
        """Return whether this node keeps the folder for others, now or later."""
        if self._meeting and self._meeting.admits_late and len(chosen) == 1:
            self._meeting.open_if_master()
            return self._meeting.host is not None
        return any(one.is_guest for one in chosen) and not self._launch.bucket

    def _has_had_last_call(self) -> bool:
        """Return whether a job that could start smaller has waited long enough for more nodes."""
        place, now_s = self._place, self._ports.clock.monotonic_s()
        if not (place.sizes and place.nodes_at_start(len(self._present))):
            self._smaller_s = None
            return False
        self._smaller_s = self._smaller_s or now_s
        return len(self._present) >= place.expected or now_s - self._smaller_s > place.last_call_s

    def _start(self, chosen: list[Applicant]) -> None:
        if self._running and self._ports.clock.monotonic_s() - self._saw_running_s > STALE_S / 2:
            self._ports.clock.sleep(
                LEADER_SILENT_S
            )  # after a suspension of all nodes, its heartbeats are old at first
        others = [one for one in chosen if one.token != self._own.token and not one.is_guest]
        lack = folder_test.own_lack(self._ports.files, self._room.path, self._own.token)
        between = lack or folder_test.lack_between(self._ports, self._room, others, self._is_cancelled)
        if between is None:
            self._room.release(chosen)
            return
        try:
            seats = _begin(self._launch, chosen, between, self._own.token if self._is_host(chosen) else "")
        except jobs.StillRunning as running:
            self._running = str(running)
            self._saw_running_s = self._ports.clock.monotonic_s()
            self._room.release(chosen)
            self._ports.clock.sleep(2.0)  # in which its leader can claim them
            return
        for applicant, seat in zip(chosen, seats, strict=True):
            self._room.answer(applicant, seat)

    def _refuse(self, status: int, why: str) -> None:
        if self._room.claim(self._present):
            for position, applicant in enumerate(self._present):
                self._room.answer(applicant, Seat(position=position, status=status, why=why))

    def _why_waiting(self) -> str:
        problem = self._meeting.problem if self._meeting and not self._running else ""
        return ", and ".join(filter(None, (self._who_is_missing(), problem)))

    def _who_is_missing(self) -> str:
        if self._running:
            return (
                f"the job {self._running} runs with the same command and flags, and has no room for this node"
            )
        present = {one.index for one in self._present} | {self._own.index}
        missing = [str(index) for index in range(self._place.nodes) if index not in present]
        if None in present or not missing:
            return f"{max(1, len(self._present))} of {plural(self._place.nodes, 'node')} can be seen"
        names = hostlist.compress(missing)
        return f"node rank {names[:200]} has not arrived in {self._launch.bucket or self._launch.top}"

    def _gave_up(self) -> str:
        advice = (
            "Give a second job another --rdzv-id"
            if self._running
            else "Check that every node runs the same line, and that they share that folder without a cache"
            " or can reach --master-addr. `--rdzv-conf join_timeout=SECONDS` waits longer"
        )
        return f"gave up after {self._place.join_s:g} s: {self._why_waiting()}. {advice}"


def _disagreement(one: Applicant, other: Applicant) -> str:
    def flags(applicant: Applicant) -> str:
        nodes, spares, ranks = applicant.shape
        size = applicant.sizes or nodes
        return f"{applicant.host} has --nnodes {size} --spares {spares} --nproc-per-node {ranks}"

    return f"the nodes disagree: {flags(one)}, but {flags(other)}. Give all of them the same flags"


def _finished(finished: jobs.AlreadyFinished) -> Seat:
    if isinstance(finished, jobs.WasStopped):
        why = f"a person has stopped the job {finished}, so only a new Job of Kubernetes continues it"
        return Seat(status=_EXIT_CANCELLED, why=why)
    return Seat(why=f"the job {finished} has already finished in this allocation, so it is not run again")


def _begin(launch: Launch, chosen: Sequence[Applicant], folder_lack: str, host: str = "") -> list[Seat]:
    """Return the seats of a new start, or else the same refusal for each launcher. Raises `StillRunning`.

    `host` is the token of the launcher that keeps the folder for the others, if one does.
    """
    try:
        return _seat_all(launch, chosen, folder_lack, host)
    except jobs.AlreadyFinished as finished:
        refusal = _finished(finished)
    except (UsageError, ConfigError) as error:
        refusal = Seat(status=_EXIT_USAGE, why=str(error))
    except GridctlError as error:
        refusal = Seat(status=_EXIT_FAILED, why=str(error))
    except OSError as error:
        refusal = Seat(status=_EXIT_FAILED, why=folder_problem(launch.top, error))
    return [replace(refusal, position=position) for position in range(len(chosen))]


def _seat_all(launch: Launch, chosen: Sequence[Applicant], folder_lack: str, host: str) -> list[Seat]:
    place, first = launch.place, chosen[0]
    in_site_fleet = all(applicant.has_site_agent for applicant in chosen)
    tables = [] if in_site_fleet else settings.check(launch.top, launch.ports.files)
    ranks = [applicant.shape[2] for applicant in chosen]
    ranks = ranks if len(set(ranks)) > 1 else []
    world_size = sum(ranks) or launch.world_size
    wanted = jobs.describe(
        launch.script, launch.wish, world_size, in_site_fleet=in_site_fleet, clock=launch.ports.clock
    )
    choice = jobs.choose(launch.top, wanted, launch.wish, place, launch.ports)
    names: list[str] = []
    taken: set[str] = set()
    for applicant in chosen:
        names.append(node_name(applicant.host, taken))
        taken.add(names[-1])
    job = choice.job
    master_addr, first_address = _master_address(launch, chosen)
    start = Start(
        nodes=names,
        indexes=[applicant.index for applicant in chosen],
        master_addr=master_addr,
        first_address=first_address,
        master_port=first.port,
        group=place.group,
        allocation=place.allocation,
        requeues=place.requeues,
        in_site_fleet=in_site_fleet,
        may_have_checkpoint=not choice.is_new
        and (in_site_fleet or bool(launch.bucket) or jobs.has_checkpoint(job)),
        watches_loop=launch.watches_loop or _has_watched_loop(choice),
        training_nodes=place.nodes_at_start(len(chosen)),
        ranks=ranks,
        bucket=launch.bucket,
        has_store=launch.script.can_share_store and world_size > 1 and not in_site_fleet,
        host=next((name for name, one in zip(names, chosen, strict=True) if one.token == host), ""),
        notes=[choice.note, *_last_end(choice), *_changes(launch, chosen, in_site_fleet=in_site_fleet)],
    )
    try:
        start = _with_level(start, launch, job, table_for(tables, job.name), is_continued=not choice.is_new)
        if launch.full_folder and not in_site_fleet:
            start = _unprotected(start, f"there is no space left in {launch.full_folder}")
        elif folder_lack and not in_site_fleet:
            start = _unprotected(start, f"{launch.top} {folder_lack}")
        elif not in_site_fleet:
            jobs.prepare_keys(job)
            settings.prepare_home(job, launch.notify)
        job.files.overwrite(start_file(job, choice.start), start)
    except (GridctlError, OSError):
        with contextlib.suppress(OSError):  # so that the next launch need not wait for its silence
            job.files.overwrite(job.ending_file(choice.start), Ending(status=_EXIT_FAILED))
        raise
    return [Seat(job=job.name, start=choice.start, node=name, position=at) for at, name in enumerate(names)]


def _master_address(launch: Launch, chosen: Sequence[Applicant]) -> tuple[str, str]:
    """Return MASTER_ADDR and `Start.first_address`. The master may know itself as localhost."""
    first = chosen[0]
    given = launch.master_addr if first.index == 0 else ""
    name, reached = next((one.master for one in chosen if one.master), (given, ""))
    if not reached or first.master:
        return given or first.address, ""
    is_wrong = first.address == address.LOOPBACK and not ipaddress.ip_address(reached).is_loopback
    return given if given == name else reached, reached if is_wrong else ""


def _lowering_of(job: JobFolder, *, accepts_changes: bool) -> Lowering | None:
    lowering = levels.kept_lowering(job)
    if lowering and lowering.is_refusal and accepts_changes:  # the script may have been mended
        job.lowering_file.unlink(missing_ok=True)
        return None
    return lowering


def _with_level(start: Start, launch: Launch, job: JobFolder, table: Protect, *, is_continued: bool) -> Start:
    """Return the start with the highest level that its ranks may have. Raises `OSError`."""
    job.saves.mkdir(mode=0o700, exist_ok=True)
    has_gpus = bool(visible_gpu(launch.ports.environ))
    never_moves = levels.why_never_moves(
        nodes=launch.place.total, ranks=launch.ranks_per_node, has_gpus=has_gpus
    )
    facts = levels.Facts(
        asked=launch.protect or table.level,
        asked_by="--protect" if launch.protect else "policy.toml",
        framework=launch.script.framework or (LOOP if start.watches_loop else ""),
        why_never_moves="" if start.in_site_fleet or start.bucket else never_moves,
        lowering=_lowering_of(job, accepts_changes=bool(launch.wish.continues)),
        has_saves=_continues_from_save(job),
    )
    level, why = levels.allowed_level(facts)
    if start.ranks and level == LIVE:
        level, why = CHECKPOINT, "its nodes have unequal numbers of ranks"
    notes = list(start.notes)
    is_lowered = facts.lowering is not None and facts.lowering.level == level
    is_saved = facts.has_saves or bool(facts.framework and start.may_have_checkpoint)
    if is_saved and level == RESTART and not is_lowered:
        notes.append(_CANNOT_LOAD)
    elif facts.framework and is_continued and not _has_state(job, start, level):
        notes.append("gridctl has no checkpoint of it, so it begins again unless the script loads its own")
    if facts.lowering and LEVELS.index(level) > LEVELS.index(facts.lowering.level):
        job.lowering_file.unlink(missing_ok=True)  # the user tries the higher level again
    return replace(
        start,
        level=level,
        level_why=why,
        lowering=msgspec.json.encode(facts.lowering).decode() if is_lowered else "",
        save_every=levels.save_interval(table),
        space_bytes=0 if levels.save_interval(table) else job.space_bytes(table.checkpoint_space_gb),
        may_have_checkpoint=start.may_have_checkpoint and level != RESTART and not facts.has_saves,
        framework_saves=facts.has_saves,
        accepts_changes=bool(launch.wish.continues),
        notes=notes,
    )


def _unprotected(start: Start, why: str) -> Start:
    """Return a start that runs as under torchrun: without keys, agents or a controller."""
    if start.may_have_checkpoint:
        raise LaunchFailed(f"{why}, and it holds the job's checkpoints: mount it as before")
    return replace(start, folder_lack=why, level=RESTART, level_why="the job has no controller")


def _has_state(job: JobFolder, start: Start, level: str) -> bool:
    """Return whether the job may continue from a checkpoint of gridctl's, or of its framework's."""
    from_own = level != RESTART and start.shares_folder
    return start.may_have_checkpoint or can_resume(str(job.saves), from_own=from_own)


def _continues_from_save(job: JobFolder) -> bool:
    """Return whether the framework has saved for gridctl, and gridctl has taken no checkpoint since."""
    saved_unix_s = newest_save_unix_s(str(job.saves))
    return saved_unix_s > 0 and saved_unix_s > jobs.newest_checkpoint_unix_s(job)


def _has_watched_loop(choice: jobs.Choice) -> bool:
    """Only the watcher can load such a job's checkpoints, even if the line no longer asks for it."""
    last = None if choice.is_new else choice.job.files.read(start_file(choice.job, choice.start - 1), Start)
    return last is not None and last.watches_loop


def _last_end(choice: jobs.Choice) -> list[str]:
    """The log of the start before may have been lost with its node."""
    ending = None if choice.is_new else choice.job.ending(choice.start - 1)
    if not (ending and ending.why):
        return []
    return [f"start {choice.start - 1} has ended with status {ending.status}: {ending.why}"]


def _changes(launch: Launch, chosen: Sequence[Applicant], *, in_site_fleet: bool) -> list[str]:
    """Return a line for each way in which the start differs from what was asked for."""
    notes = list(launch.place.notes)
    for position, applicant in enumerate(
        chosen[: launch.place.nodes] if len(chosen) >= launch.place.nodes else []
    ):
        if applicant.index not in (None, position):
            notes.append(
                f"node rank {position} has not arrived, so the spare {applicant.host} takes its place"
            )
    if launch.master_port not in (0, chosen[0].port):
        notes.append(f"port {launch.master_port} is in use, so the ranks meet on port {chosen[0].port}")
    if in_site_fleet and launch.notify:
        notes.append(NOTIFY_IGNORED)
    if not in_site_fleet and any(applicant.has_site_agent for applicant in chosen):
        without = next(applicant.host for applicant in chosen if not applicant.has_site_agent)
        notes.append(f"the site's agent does not run on {without}, so the job brings agents of its own")
    return notes
