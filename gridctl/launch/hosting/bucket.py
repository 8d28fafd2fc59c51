"""A launcher whose job has its folder in a bucket. Any of the job's nodes can be the host."""

import contextlib
import math
import shutil
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from gridagent.job.timeouts import NO_HOST_S
from gridagent.wire.heartbeats import Member
from gridctl.common.folder_log import Contended, FolderLog, HostRecord, LogEntry
from gridctl.common.job_folder import JOBS, STALE_S, Ending, JobFolder, Term, jobs_in
from gridctl.common.sealing import HOW_TO_MAKE, SECRET
from gridctl.errors import UsageError
from gridctl.launch import jobs
from gridctl.launch.contact import FolderContact
from gridctl.launch.election import Silence
from gridctl.launch.hosting.channel import TIMEOUT_S
from gridctl.launch.hosting.guest import Guest
from gridctl.launch.hosting.host import Host
from gridctl.launch.hosting.messages import OTHER_JOB
from gridctl.launch.hosting.mirror import SILENT_S, Mirror
from gridctl.launch.notices import HostUnreachable, LaunchFailed
from gridctl.launch.ports import SYSTEM_PORTS, Ports
from gridctl.launch.records import Seat
from gridctl.launch.request import Place

#: A node without a seat leaves a silent host's place to the nodes that still run the job.
_NEWCOMER_S = 20.0
_LOOK_S = 0.5
NEEDS_SECRET = (
    f"a job in a bucket needs {SECRET}, so that nobody who can read the bucket can decrypt its checkpoints or"
    f" join it. Give all nodes the same value, and keep that for as long as the checkpoints: {HOW_TO_MAKE}"
)


class InBucket:
    """At any moment the host, a guest, or looking for the host. Once `seat` is set, the node's `Contact`.

    Args:
        top: where this node keeps its copy of the folder while it is the host.
        job: see `JoinRequest`.
    """

    def __init__(
        self, log: FolderLog, top: Path, place: Place, job: str, address: str, ports: Ports = SYSTEM_PORTS
    ) -> None:
        self._ports = ports
        self.guest: Guest | None = None
        self.seat: Seat | None = None
        self._log = log
        self._top = top
        self._place = place
        self._job = job
        self._address = address
        self._hosting: tuple[Host, Mirror] | None = None
        self._silence = Silence(ports.clock, TIMEOUT_S)

    @property
    def may_lead(self) -> bool:
        return self._hosting is not None and not self._hosting[1].is_deposed

    def arrive(self, is_cancelled: Callable[[], bool]) -> None:
        """Become the host or a guest, unless it is cancelled first. Raises `GridctlError` or `OSError`."""
        self._log.check()
        if not self._log.has_secret:
            self._check_is_unsealed()
        began_s = self._ports.clock.monotonic_s()
        has_said = False
        while not (is_cancelled() or (why := self._find_host(_NEWCOMER_S)) == ""):
            waited_s = self._ports.clock.monotonic_s() - began_s
            if waited_s > self._place.join_s + _NEWCOMER_S:
                raise LaunchFailed(f"gave up after {waited_s:.0f} s: {why}. Let the nodes reach each other")
            if waited_s > TIMEOUT_S and not has_said:
                has_said = True
                self._ports.say(
                    f"{why}. Unless it shows itself within {_NEWCOMER_S:.0f} s, this node takes its place"
                )
            self._ports.clock.sleep(_LOOK_S)

    def close(self) -> None:
        hosting = self._hosting
        self._hosting = None
        for part in hosting or ():
            part.close()

    @property
    def confirmed_s(self) -> float:
        if self._hosting is None:
            return math.inf
        host, mirror = self._hosting
        # A guest that was long silent when the bucket last answered has given up by now.
        may_be_replaced = host.misses_guest_heard_after(mirror.stored_s - NO_HOST_S - _NEWCOMER_S)
        return mirror.stored_s if may_be_replaced else math.inf

    def write_heartbeat(self, member: Member) -> None:
        """Raises `OSError`."""
        if not self.may_lead:
            self.close()
            with contextlib.suppress(HostUnreachable):
                return self._contact().write_heartbeat(member)
            if why := "it is leaving" if member.has_left else self._find_host(SILENT_S):
                raise HostUnreachable(why)
        return self._contact().write_heartbeat(member)

    def newest_term(self) -> tuple[int, Term | None]:
        return self._contact().newest_term()

    def ending(self) -> Ending | None:
        return self._contact().ending()

    def _check_is_unsealed(self) -> None:
        """Only a job that began without a secret can go on without one."""
        _, entry = self._log.newest()
        if entry is None:
            raise UsageError(NEEDS_SECRET)
        if entry.sealed:
            raise UsageError(f"the keys in {self._log.url} are encrypted: set {SECRET} as at the job's start")
        self._ports.say(
            f"WHOEVER CAN READ {self._log.url} can join this job and decrypt it. {SECRET} protects a new one"
        )

    def _contact(self) -> FolderContact | Guest:
        assert self.seat is not None
        if self._hosting:
            return FolderContact(JobFolder(self._top / JOBS / self.seat.job, self._ports.files), self.seat)
        if self.guest is None:
            raise HostUnreachable("another node has taken over the job's folder")
        return self.guest

    def _find_host(self, patience_s: float) -> str:
        """Reach the host, or take the place of one that has been silent so long. Return why not, or ""."""
        number, entry = self._log.newest()
        silent_s = self._silence.observe(number)
        if entry and not entry.host.has_left:
            why = self._ask_to_join(entry.host)
            is_old = (
                self.seat is None
                and self._ports.clock.unix_s() - entry.t_unix_s > STALE_S
                and silent_s > SILENT_S
            )
            if not why or not (silent_s >= patience_s or is_old):
                return why
        return "" if self._take_over(number, entry) else "another node is taking over the job's folder"

    def _ask_to_join(self, host: HostRecord) -> str:
        try:
            guest = Guest(host.address, host.port, self._job, host.secret, self.seat, self._ports)
        except OSError as error:
            return (
                f"{host.address}, which keeps the job's folder, does not answer ({error.strerror or error})"
            )
        if guest.reply.refusal == OTHER_JOB and self.seat is None:
            raise UsageError(
                f"another job runs in {self._log.url}, from {host.address}: give each job that runs at the"
                " same time a prefix of its own, and all nodes of one job the same line"
            )
        if guest.reply.refusal:
            return f"{host.address} no longer keeps the job's folder"
        self.guest = guest
        return ""

    def _take_over(self, number: int, entry: LogEntry | None) -> bool:
        shutil.rmtree(self._top / JOBS, ignore_errors=True)
        self._log.download(self._top, number, entry)
        jobs.prepare_folder(self._top)
        for job in jobs_in(self._top, self._ports.files):
            jobs.make_folders(job)
            term_number, term = job.newest_term()
            if term:  # its leader was the last host, which has had its time to show itself
                job.files.overwrite(job.term_file(term_number), replace(term, has_resigned=True))
        secret = self._ports.token_hex(16)
        host = Host(self._top, self._place.group, self._job, 0, secret, self._place.total - 1, self._ports)
        record = HostRecord(address=self._address, port=host.port, secret=secret)
        mirror = Mirror(self._log, self._top, record, lambda: host.misses_guest, self._ports)
        with contextlib.ExitStack() as unless_won:
            unless_won.callback(host.close)
            try:
                if not mirror.claim(number):
                    return False
            except Contended:
                return False
            unless_won.pop_all()
        self._hosting = host, mirror
        self.guest = None
        return True
