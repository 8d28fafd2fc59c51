"""A rank's output as one stream."""

from typing import Annotated

import msgspec

Count = Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]


class LogQuery(msgspec.Struct, frozen=True, kw_only=True):
    """POST /v1/logs/JOB"""

    rank: Count = 0
    tail: Count | None = None  #: None: all that is kept
    cursor: dict[str, dict[str, Count]] | None = None  #: of the last answer, to get only what is new


class LogLine(msgspec.Struct, frozen=True, kw_only=True):
    """`text` is redacted and printable."""

    t_unix_s: float
    node: str
    kind: str  #: output; start, restart or move: a marker; gap: output is missing here
    text: str

    @property
    def shown(self) -> str:
        return self.text if self.kind == "output" else f"--- {self.text} ---"


class Logs(msgspec.Struct, frozen=True, kw_only=True):
    """The answer to a `LogQuery`, oldest first."""

    lines: list[LogLine]
    cursor: dict[str, dict[str, int]]  #: node -> segment or reported gap -> how far it was read
    world_size: int = 0  #: 0: unknown
    is_running: bool = False  #: more may follow
