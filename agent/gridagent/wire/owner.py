"""Who runs a process."""

from typing import Annotated

import msgspec

from gridagent.wire.message import Message

#: The next number is -1 to the kernel, which means "leave as it is".
Id = Annotated[int, msgspec.Meta(ge=0, le=0xFFFF_FFFE)]


class Owner(Message):
    """A process's credentials. Its agent takes them from the kernel, never from the process."""

    uid: Id
    gid: Id
    groups: tuple[Id, ...] = ()  #: supplementary, sorted, without `gid`
    user: str = ""  #: the uid's name on that node; "": it has none

    def __str__(self) -> str:
        return f"{self.user} (uid {self.uid})" if self.user else f"uid {self.uid}"
