"""The side of a node that does not see the master's folder."""

import hmac
import math
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from gridagent.wire.heartbeats import Member
from gridctl.common.job_folder import PARTS, Ending, JobFolder, Term
from gridctl.common.shared_files import Folder
from gridctl.launch.address import LOOPBACK
from gridctl.launch.election import Silence
from gridctl.launch.hosting.channel import TIMEOUT_S, Channel
from gridctl.launch.hosting.messages import (
    WRONG_SECRET,
    Admission,
    JobState,
    JoinReply,
    JoinRequest,
    Report,
    proof_of,
)
from gridctl.launch.notices import HostHasProblem, HostUnreachable, LaunchFailed
from gridctl.launch.ports import SYSTEM_PORTS, Ports
from gridctl.launch.records import Applicant, Seat, Start, start_file

_APPLY_S = 0.1
#: A master that no longer answers has given up, or was ended.
_SILENT_S = 15.0


class Guest:
    """A node that has asked to join at the master's port. The constructor raises `OSError`.

    Once it is admitted, it is the node's `Contact`.
    """

    may_lead = False
    confirmed_s = math.inf

    def __init__(
        self,
        host: str,
        port: int,
        job: str,
        secret: str,
        seat: Seat | None = None,
        ports: Ports = SYSTEM_PORTS,
    ) -> None:
        self._ports = ports
        self.name = host
        self._channel: Channel | None = None
        self._state = JobState()
        channel = self._ports.peers.connect(host, port)
        try:
            self._certificate = channel.certificate
            own_address, self.address = channel.addresses
            self.own_address = LOOPBACK if own_address == "::1" else own_address
            channel.send(JoinRequest(job=job, proof=proof_of(secret, "guest", self._certificate), seat=seat))
            self.reply = channel.receive(JoinReply)
        finally:
            channel.close()
        if not (
            self.reply.refusal
            or hmac.compare_digest(self.reply.proof, proof_of(secret, "host", self._certificate))
        ):
            self.reply = JoinReply(refusal=WRONG_SECRET)

    def wait_for_seat(self, own: Applicant, is_cancelled: Callable[[], bool]) -> Admission | None:
        """Return this node's admission; None if it was cancelled first. Raises `LaunchFailed`."""
        silence = Silence(self._ports.clock, TIMEOUT_S)
        while not is_cancelled():
            own = replace(own, beat=own.beat + 1)
            try:
                if admission := self._ask(Report(key=self.reply.key, applicant=own)).admission:
                    return admission
                silence = Silence(self._ports.clock, TIMEOUT_S)
            except HostUnreachable as error:
                if silence.observe(None) > _SILENT_S:
                    raise LaunchFailed(
                        f"{error}: see the log there, and let the nodes reach each other on all TCP ports"
                    ) from error
            self._ports.clock.sleep(_APPLY_S)
        return None

    def write_heartbeat(self, member: Member) -> None:
        """Raises `HostUnreachable` or `HostHasProblem`."""
        state = self._ask(Report(key=self.reply.key, member=member))
        if state.problem:
            raise HostHasProblem(f"on {self.name}, {state.problem}")
        self._state = state

    def newest_term(self) -> tuple[int, Term | None]:
        return self._state.term_number, self._state.term

    def ending(self) -> Ending | None:
        return self._state.ending

    def _ask(self, report: Report) -> JobState:
        try:
            if self._channel is None:
                self._channel = self._ports.peers.connect(self.address, self.reply.port)
                if self._channel.certificate != self._certificate:
                    raise ConnectionError("another program has its port")
            self._channel.send(report)
            return self._channel.receive(JobState)
        except OSError as error:
            if self._channel:
                self._channel.close()
            self._channel = None
            why = error.strerror or str(error)
            raise HostUnreachable(
                f"{self.name}, which keeps the job's folder, does not answer ({why})"
            ) from error


def own_part(files: Folder, top: Path, seat: Seat, start: Start, job_id: str) -> JobFolder:
    """Create this node's folder for its checkpoints and notes, which a later start finds again.

    Raises `OSError`.
    """
    job = JobFolder(top / PARTS / f"{Path(seat.job).name}-{Path(job_id).name}", files)
    for folder in (job.path.parent, job.path, job.starts, job.checkpoints, job.saves, job.output):
        folder.mkdir(mode=0o700, exist_ok=True)
    for number in {1, seat.start}:  # the time of the first tells the job's files from older ones
        job.start(number).mkdir(mode=0o700, exist_ok=True)
        files.claim(start_file(job, number), start)
    return job
