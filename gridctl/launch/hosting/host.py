"""The master's side: admit the job's other nodes, and keep the folder for them."""

import contextlib
import hmac
import math
from dataclasses import dataclass
from pathlib import Path

from msgspec.structs import replace

from gridagent.wire.heartbeats import Member
from gridctl.common.job_folder import JOBS, JobFolder
from gridctl.common.sealing import SECRET
from gridctl.errors import GridctlError
from gridctl.launch.hosting.channel import Channel, Listener
from gridctl.launch.hosting.messages import (
    FULL,
    NOT_PRIVATE,
    OTHER_JOB,
    STARTED,
    WRONG_SECRET,
    Admission,
    JobState,
    JoinReply,
    JoinRequest,
    Report,
    proof_of,
)
from gridctl.launch.jobs import node_trust
from gridctl.launch.notices import folder_problem
from gridctl.launch.ports import SYSTEM_PORTS, Ports
from gridctl.launch.records import Applicant, JobRecord, Seat, Start, members_folder, start_file
from gridctl.launch.waiting_room import WaitingRoom

#: A guest without a seat that is silent for this long has gone, and its place is free again.
_GONE_S = 10.0
#: At the job's end, each guest that is still there has asked for the job's state within this time.
_FAREWELL_S = 4.0
_TOO_LATE = f"the job has started without this node. To let nodes join late, set {SECRET} on all of them"


@dataclass
class _Guest:
    token: str  #: in the waiting room
    heard_s: float
    admission: Admission | None = None
    knows_end: bool = False


class Host:
    """Serves from its creation until `close`, in threads of its own. Raises `OSError` if the port is taken.

    Args:
        job: see `JoinRequest`.
        guests_max: how many are admitted without a secret.
    """

    def __init__(
        self,
        top: Path,
        group: str,
        job: str,
        port: int,
        secret: str,
        guests_max: int,
        ports: Ports = SYSTEM_PORTS,
    ) -> None:
        self._ports = ports
        self._clock = ports.clock
        self._top = top
        self._room = WaitingRoom(top, group, ports)
        self._group = group
        self._job = job
        self._secret = secret
        self._guests_max = guests_max
        self._guests: dict[str, _Guest] = {}  #: by key
        self._lock = ports.clock.lock()
        self._is_too_late = False  #: the job has started, and admits no further guest
        self._mark = f"{self._ports.token_hex(8)}.host"
        with contextlib.ExitStack() as opened:
            bound = opened.enter_context(ports.peers.bind(port, may_share=True))
            self._identity = ports.peers.new_identity()
            self._proofs = {
                role: proof_of(secret, role, self._identity.certificate) for role in ("guest", "host")
            }
            self._room.path.mkdir(mode=0o700, exist_ok=True)
            ports.files.overwrite(self._room.path / self._mark, None)
            opened.callback(self._remove_mark)
            self._service = ports.peers.listen(ports.peers.bind(0), self._identity, self._serve_guest)
            opened.callback(self._service.close)
            self._join_listener: Listener | None = ports.peers.listen(
                bound, self._identity, self._answer_join
            )
            self.port = self._join_listener.port
            opened.pop_all()

    @property
    def misses_guest(self) -> bool:
        """Whether a node has become silent without saying that it leaves, and has not been replaced."""
        return self.misses_guest_heard_after(-math.inf)

    def misses_guest_heard_after(self, earliest_s: float) -> bool:
        """Like `misses_guest`, without the nodes that have been silent since before `earliest_s`."""
        since_s = self._clock.monotonic_s() - _FAREWELL_S
        staying = [guest for guest in list(self._guests.values()) if guest.admission and not guest.knows_end]
        guests = [guest for guest in staying if guest.heard_s > earliest_s]
        heard = sum(guest.heard_s > since_s for guest in guests)
        return heard < min(len(guests), self._guests_max)

    def job_has_started(self, *, has_guests: bool, keeps_port: bool = False) -> None:
        """Without a secret, admit nobody else, and free the master's port for the ranks.

        If it `keeps_port`, a node that comes late is told so, and cannot begin a second job there.
        """
        self._is_too_late = not (self._secret and has_guests)
        if self._is_too_late and not keeps_port:
            self._stop_accepting_joins()

    def close(self) -> None:
        """Stop serving, once the guests know how the job has ended."""
        self._stop_accepting_joins()
        until_s = self._clock.monotonic_s() + _FAREWELL_S
        while self._clock.monotonic_s() < until_s and any(map(self._awaits_end, list(self._guests.values()))):
            self._clock.sleep(0.02)
        self._service.close()
        with self._lock:
            guests = list(self._guests.values())
            self._guests = {}
        for guest in guests:
            self._room.withdraw(guest.token)

    def _stop_accepting_joins(self) -> None:
        if listener := self._join_listener:
            self._join_listener = None
            listener.close()
            self._remove_mark()

    def _remove_mark(self) -> None:
        with contextlib.suppress(OSError):
            (self._room.path / self._mark).unlink()

    def _answer_join(self, channel: Channel) -> None:
        request = channel.receive(JoinRequest)
        if not (self._secret or self._ports.peers.is_private(channel.addresses[1])):
            channel.send(JoinReply(refusal=NOT_PRIVATE))
        elif request.job != self._job:
            channel.send(JoinReply(refusal=OTHER_JOB))
        elif not hmac.compare_digest(request.proof, self._proofs["guest"]):
            channel.send(JoinReply(refusal=WRONG_SECRET))
        elif self._is_too_late:
            channel.send(JoinReply(refusal=STARTED, group=self._group, mark=self._mark))
        elif key := self._new_key(request.seat if self._secret else None):
            place = {"group": self._group, "mark": self._mark}
            channel.send(JoinReply(proof=self._proofs["host"], port=self._service.port, key=key, **place))
        else:
            channel.send(JoinReply(refusal=FULL))

    def _new_key(self, seat: Seat | None) -> str:
        """Return the key of a new guest; "" if all that are expected are there."""
        now_s = self._clock.monotonic_s()
        with self._lock:
            for key, guest in list(self._guests.items()):
                if guest.admission is None and now_s - guest.heard_s > _GONE_S:
                    self._room.withdraw(self._guests.pop(key).token)
            if not self._secret and len(self._guests) >= self._guests_max:
                return ""
            key = self._ports.token_hex(16)
            self._guests[key] = _Guest(
                self._ports.token_hex(8), now_s, Admission(seat=seat) if seat else None
            )
        return key

    def _serve_guest(self, channel: Channel) -> None:
        """If the folder fails for an applicant, the connection ends, and it tries again."""
        while True:
            report = channel.receive(Report)
            if (guest := self._guests.get(report.key)) is None:
                return
            guest.heard_s = self._clock.monotonic_s()
            if report.applicant:
                state = JobState(admission=self._admit(guest, report.applicant))
                is_last = bool(state.admission and not state.admission.start)
            elif report.member and guest.admission and guest.admission.seat.job:
                state = self._exchange(guest.admission.seat, report.member)
                is_last = bool(state.ending) or report.member.has_left
            else:
                return
            channel.send(state)
            guest.knows_end = is_last

    def _admit(self, guest: _Guest, applicant: Applicant) -> Admission | None:
        if guest.admission:
            return guest.admission
        was_too_late = self._is_too_late  # the seats are written before that is set
        seat = self._room.seat_of(guest.token)
        if seat is None and was_too_late:
            seat = Seat(status=1, why=_TOO_LATE)
        if seat is None:
            self._room.apply(replace(applicant, token=guest.token, is_guest=True, has_site_agent=False))
            return None
        guest.admission = self._admission(seat, applicant.address) if seat.job else Admission(seat=seat)
        self._room.withdraw(guest.token)
        return guest.admission

    def _admission(self, seat: Seat, own_address: str) -> Admission:
        from gridctl.trust import TrustError

        job = JobFolder(self._top / JOBS / seat.job, self._ports.files)
        start = job.files.read(start_file(job, seat.start), Start)
        record = job.files.read(job.record_file, JobRecord)
        if start is None or record is None:
            raise FileNotFoundError(job.path)
        try:
            trust = {} if start.folder_lack else node_trust(job, seat.node, own_address)
        except (TrustError, GridctlError) as error:
            return Admission(seat=Seat(status=1, why=f"the master cannot admit this node: {error}"))
        return Admission(seat=seat, start=start, job_id=f"{record.created_unix_s:.0f}", trust=trust)

    def _exchange(self, seat: Seat, member: Member) -> JobState:
        """A guest can write no heartbeat but its own."""
        job = JobFolder(self._top / JOBS / seat.job, self._ports.files)
        own = replace(member, name=seat.node, position=seat.position)
        try:
            job.files.overwrite(members_folder(job, seat.start) / seat.node, own)
            number, term = job.newest_term()
            ending = job.ending(seat.start) if member.is_done else None
        except OSError as error:  # without an answer, the guest would take this node for lost
            return JobState(problem=folder_problem(self._top, error))
        return JobState(term_number=number, term=term, ending=ending)

    def _awaits_end(self, guest: _Guest) -> bool:
        return not guest.knows_end and self._clock.monotonic_s() - guest.heard_s < _FAREWELL_S
