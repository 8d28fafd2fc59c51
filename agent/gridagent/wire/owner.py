"""Who runs a process."""

import re
from typing import Annotated

import msgspec

from gridagent.wire.message import Message

#: The next number is -1 to the kernel, which means "leave as it is".
Id = Annotated[int, msgspec.Meta(ge=0, le=0xFFFF_FFFE)]
_NAME_CHARS_MAX = 64


class Owner(Message):
    """A process's credentials. Its agent takes them from the kernel, never from the process."""

    uid: Id
    gid: Id
    groups: tuple[Id, ...] = ()  #: supplementary, sorted, without `gid`
    user: str = ""  #: the uid's name on that node; "": it has none
    guest: bool = False  #: it is neither root nor its agent's user

    def has_rights_of(self, other: "Owner | None") -> bool:
        """Return whether both have the same uid and groups."""
        return other is not None and (self.uid, self.gid, self.groups) == (other.uid, other.gid, other.groups)

    def is_stranger_to(self, other: "Owner | None") -> bool:
        """Return whether they are surely different users. The agent's own uid may differ between nodes."""
        return other is not None and (self.guest or other.guest) and self.uid != other.uid

    def __str__(self) -> str:
        return f"{self.user} (uid {self.uid})" if self.user else f"uid {self.uid}"


def uid_in(job: str) -> int | None:
    """Return the uid at the end of a guest's job name."""
    found = re.search(r"\.uid([1-9][0-9]{0,9})\Z", job)
    return int(found[1]) if found else None


def job_of(uid: int | None, job: str) -> str:
    """Return the fleet's name for a user's job. One that gets too long loses its start."""
    if uid is None or uid_in(job) == uid:
        return job
    return f"{job}.uid{uid}"[-_NAME_CHARS_MAX:].lstrip(".")
