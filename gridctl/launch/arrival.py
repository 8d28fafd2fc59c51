"""Get a launcher its seat: in its folder, at the master's address, or through a bucket."""

import dataclasses
import hashlib
from collections.abc import Callable
from typing import TYPE_CHECKING

from msgspec.structs import replace

from gridctl.common.job_folder import JOBS, JobFolder
from gridctl.errors import UsageError
from gridctl.launch.contact import FolderContact
from gridctl.launch.gathering import Launch, gather
from gridctl.launch.hosting.meeting import Found, Meeting
from gridctl.launch.jobs import node_trust
from gridctl.launch.node import Seated
from gridctl.launch.notices import LaunchFailed
from gridctl.launch.records import Applicant, JobRecord, Seat, Start, start_file
from gridctl.launch.request import Master

if TYPE_CHECKING:  # most launches need no TLS here
    from gridctl.launch.hosting.bucket import InBucket
    from gridctl.launch.hosting.guest import Guest


class Arrival:
    """One launcher's. If it becomes the job's host, it serves the others until `close`."""

    def __init__(
        self,
        launch: Launch,
        own: Applicant,
        master: Master | None,
        secret: str,
        is_cancelled: Callable[[], bool],
    ) -> None:
        self.launch = launch  #: with the master's group, once the launcher has learnt that
        self._own = own
        self._is_cancelled = is_cancelled
        self._master = master
        self._secret = secret
        self._bucket: InBucket | None = None
        self._meeting = (
            Meeting(launch.top, launch.place, master, secret, launch.ports)
            if master and not launch.bucket
            else None
        )

    def wait(self, *, keeps_address: bool = False) -> Seated | Seat | None:
        """Return the launcher's place, or a `Seat` that says why it has none; None if it was cancelled.

        Unless it `keeps_address`, a node takes the address from which it has reached the master.
        Raises `GridctlError` or `OSError`.
        """
        if self.launch.bucket:
            return self._in_bucket()
        meeting = self._meeting
        seat = gather(
            self.launch, self._own, lambda: self._is_cancelled() or bool(meeting and meeting.found), meeting
        )
        if meeting:
            meeting.stop()
        if seat is None and meeting and meeting.found and not self._is_cancelled():
            return self._follow(meeting.found, keeps_address=keeps_address)
        seated = self._in_folder(seat)
        if meeting and meeting.host and isinstance(seated, Seated):
            start = seated.start
            keeps_port = (
                len(start.nodes) < self.launch.place.expected and start.master_port != meeting.host.port
            )
            meeting.host.job_has_started(has_guests=bool(start.host), keeps_port=keeps_port)
        return seated

    def close(self) -> None:
        if self._bucket:
            self._bucket.close()
        if meeting := self._meeting:
            meeting.stop()
            if meeting.host:
                meeting.host.close()

    def _follow(self, found: Found, *, keeps_address: bool) -> Seated | Seat | None:
        if found.error:
            raise UsageError(found.error)
        guest = found.guest
        self._own = replace(self._own, master=(guest.name, guest.address))
        if not keeps_address:
            self._own = replace(self._own, address=guest.own_address)
        if found.group:
            place = dataclasses.replace(self.launch.place, group=found.group)
            self.launch = dataclasses.replace(self.launch, place=place)
            return self._in_folder(gather(self.launch, self._own, self._is_cancelled))
        return self._as_guest(guest)

    def _in_bucket(self) -> Seated | Seat | None:
        from gridctl.launch.hosting.bucket import NEEDS_SECRET, InBucket
        from gridctl.launch.hosting.guest import own_part

        wish = dataclasses.replace(self.launch.wish, why_no_new_job="" if self._secret else NEEDS_SECRET)
        launch = self.launch = dataclasses.replace(self.launch, wish=wish)
        place = launch.place
        # Jobs with the same flags and master cannot run at once, so only without one must the commands agree.
        alike = (self._master or launch.script.digest, place.nodes, place.spares, place.allocation)
        job = hashlib.sha256(ascii(alike).encode()).hexdigest()
        log = launch.ports.folder_log(launch.bucket, self._secret)
        bucket = self._bucket = InBucket(log, launch.top, place, job, self._own.address, launch.ports)
        bucket.arrive(self._is_cancelled)
        if self._is_cancelled():
            return None
        if bucket.guest:
            seated = self._as_guest(bucket.guest)
        else:
            seated = self._in_folder(gather(launch, self._own, self._is_cancelled))
        if not isinstance(seated, Seated):
            return seated
        bucket.seat = seated.seat
        if not bucket.guest:  # a host's copy of the folder is replaced whenever it takes over again
            record = seated.job.files.read(seated.job.record_file, JobRecord) or JobRecord(base="")
            part = own_part(
                launch.ports.files, launch.top, seated.seat, seated.start, f"{record.created_unix_s:.0f}"
            )
            trust = node_trust(seated.job, seated.seat.node, seated.address)
            seated = dataclasses.replace(seated, part=part, trust=trust)
        return dataclasses.replace(seated, contact=bucket)

    def _as_guest(self, guest: "Guest") -> Seated | Seat | None:
        from gridctl.launch.hosting.guest import own_part

        if (admission := guest.wait_for_seat(self._own, self._is_cancelled)) is None:
            return None
        seat, start = admission.seat, admission.start
        if start is None:
            return seat
        return Seated(
            job=JobFolder(self.launch.top / JOBS / seat.job, self.launch.ports.files),
            part=own_part(self.launch.ports.files, self.launch.top, seat, start, admission.job_id),
            seat=seat,
            start=start,
            address=self._own.address,
            contact=guest,
            trust=admission.trust,
        )

    def _in_folder(self, seat: Seat | None) -> Seated | Seat | None:
        if seat is None or not seat.job:
            return seat
        job = JobFolder(self.launch.top / JOBS / seat.job, self.launch.ports.files)
        file = start_file(job, seat.start)
        if (start := job.files.read(file, Start)) is None:
            raise LaunchFailed(f"{file} cannot be read: do all nodes mount the same folder?")
        address = self._own.address if seat.position else start.first_address or self._own.address
        return Seated(
            job=job,
            part=job,
            seat=seat,
            start=start,
            address=address,
            contact=FolderContact(job, seat, start.host),
        )
