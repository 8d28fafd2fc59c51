"""The folder in which launchers wait until somebody gives them a place. Methods raise `OSError`.

TOKEN is an applicant's heartbeat. Whoever creates TOKEN.claim may write TOKEN.seat.
TOKEN.probe is for the test of the folder.
"""

import contextlib
import re
from collections.abc import Collection, Sequence
from pathlib import Path

from gridctl.launch.ports import Ports
from gridctl.launch.records import Applicant, Seat

#: An applicant whose heartbeat stands still for longer has gone. It was killed, or it would have withdrawn.
_GONE_S = 10.0


class WaitingRoom:
    """One group's. With `is_new`, no earlier launch can have used it, so every file is a live launcher's."""

    def __init__(self, top: Path, group: str, ports: Ports, *, is_new: bool = False) -> None:
        self._files = ports.files
        self._clock = ports.clock
        self.path = top / "waiting" / group
        self._is_new = is_new
        self._seen: dict[str, tuple[Applicant, float]] = {}  #: with the time of its last change

    def apply(self, applicant: Applicant) -> None:
        """Write the applicant's heartbeat."""
        try:
            self._files.overwrite(self.path / applicant.token, applicant)
        except FileNotFoundError:
            with contextlib.suppress(FileExistsError):
                self.path.mkdir(mode=0o700)
            self._files.overwrite(self.path / applicant.token, applicant)

    def read(self, token: str) -> Applicant | None:
        return self._files.read(self.path / token, Applicant)

    def has(self, token: str) -> bool:
        """Return whether an applicant has yet to withdraw."""
        return (self.path / token).exists()

    def probe_of(self, token: str) -> Path:
        return self.path / f"{token}.probe"

    def seat_of(self, token: str) -> Seat | None:
        return self._files.read(self.path / f"{token}.seat", Seat)

    def withdraw(self, token: str) -> None:
        """Remove an applicant's files. Never raises."""
        with contextlib.suppress(OSError):
            for name in (token, f"{token}.seat", f"{token}.claim", f"{token}.probe"):
                (self.path / name).unlink(missing_ok=True)

    def applicants(self) -> list[Applicant]:
        """Return the unclaimed launchers that are known to be alive, by node rank. Call it repeatedly."""
        names = set(self._files.names(self.path))
        tokens = {name for name in names if "." not in name and f"{name}.claim" not in names}
        now_s = self._clock.monotonic_s()
        self._seen = {token: seen for token, seen in self._seen.items() if token in tokens}
        for token in tokens - self._seen.keys() if self._is_new else tokens:
            if found := self.read(token):
                before, changed_s = self._seen.get(token, (found, float("-inf")))
                self._seen[token] = found, now_s if found != before else changed_s
        alive = [one for one, changed_s in self._seen.values() if self._is_new or now_s - changed_s < _GONE_S]
        return sorted(alive, key=lambda one: (one.index is None, one.index or 0, one.is_guest, one.token))

    def claim(self, applicants: Sequence[Applicant]) -> bool:
        """Claim all of them, or none if somebody else has claimed one."""
        claimed: list[Applicant] = []
        for applicant in applicants:
            if not self._files.claim(self.path / f"{applicant.token}.claim", None):
                self.release(claimed)
                return False
            claimed.append(applicant)
        return True

    def release(self, applicants: Sequence[Applicant]) -> None:
        for applicant in applicants:
            (self.path / f"{applicant.token}.claim").unlink(missing_ok=True)

    def answer(self, applicant: Applicant, seat: Seat) -> None:
        self._files.overwrite(self.path / f"{applicant.token}.seat", seat)


def node_name(host: str, taken: Collection[str]) -> str:
    """Return the host's name as a node; with a number if the job has a node of that name. Pure."""
    base = re.sub("[^A-Za-z0-9._-]+", "-", host)[:56].strip("._-") or "node"
    name, number = base, 1
    while name in taken:
        number += 1
        name = f"{base}.{number}"
    return name
