"""Get a launcher its seat: in its folder, or else at the master's address."""

import dataclasses
from collections.abc import Callable

from msgspec.structs import replace

from gridctl.common import shared_files
from gridctl.common.job_folder import JOBS, JobFolder
from gridctl.errors import UsageError
from gridctl.launch.contact import FolderContact
from gridctl.launch.gathering import Launch, gather
from gridctl.launch.hosting.meeting import Found, Meeting
from gridctl.launch.node import Seated
from gridctl.launch.notices import LaunchFailed
from gridctl.launch.records import Applicant, Seat, Start, start_file
from gridctl.launch.request import Master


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
        self._meeting = Meeting(launch.top, launch.place, master, secret) if master else None

    def wait(self, *, keeps_address: bool = False) -> Seated | Seat | None:
        """Return the launcher's place, or a `Seat` that says why it has none; None if it was cancelled.

        Unless it `keeps_address`, a node takes the address from which it has reached the master.
        Raises `GridctlError` or `OSError`.
        """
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
            meeting.host.job_has_started(has_guests=bool(seated.start.host))
        return seated

    def close(self) -> None:
        if meeting := self._meeting:
            meeting.stop()
            if meeting.host:
                meeting.host.close()

    def _follow(self, found: Found, *, keeps_address: bool) -> Seated | Seat | None:
        if found.error:
            raise UsageError(found.error)
        guest = found.guest
        own = self._own = replace(self._own, master=(guest.name, guest.address))
        if not keeps_address:
            own = self._own = replace(own, address=guest.own_address)
        if found.group:
            place = dataclasses.replace(self.launch.place, group=found.group)
            self.launch = dataclasses.replace(self.launch, place=place)
            return self._in_folder(gather(self.launch, self._own, self._is_cancelled))
        from gridctl.launch.hosting.guest import own_part

        if (admission := guest.wait_for_seat(own, self._is_cancelled)) is None:
            return None
        if admission.start is None:
            return admission.seat
        return Seated(
            job=own_part(self.launch.top, admission),
            seat=admission.seat,
            start=admission.start,
            address=own.address,
            contact=guest,
            trust=admission.trust,
        )

    def _in_folder(self, seat: Seat | None) -> Seated | Seat | None:
        if seat is None or not seat.job:
            return seat
        job = JobFolder(self.launch.top / JOBS / seat.job)
        file = start_file(job, seat.start)
        if (start := shared_files.read(file, Start)) is None:
            raise LaunchFailed(f"{file} cannot be read: do all nodes mount the same folder?")
        address = self._own.address if seat.position else start.first_address or self._own.address
        return Seated(job=job, seat=seat, start=start, address=address, contact=FolderContact(job, seat))
