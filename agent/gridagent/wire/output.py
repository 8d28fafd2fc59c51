"""What a node keeps of a rank's output."""

from gridagent.wire.message import Count, Message

#: Of one answer.
LINES_MAX = 20_000


class OutputQuery(Message):
    """POST /v1/output: the newest `tail` lines of each segment."""

    job: str
    rank: Count
    tail: Count = LINES_MAX
    after: dict[str, Count] = {}  #: segment -> the `end` of an earlier answer


class OutputSegment(Message):
    """What one process printed as the rank. Times are the node's."""

    id: str
    started_unix_s: float
    how: str  #: start; restart: by its runner; move: a spare took the rank live
    end: int = 0
    is_open: bool = False  #: more may follow
    is_cut: bool = False  #: lines that were asked for are missing before these
    #: Time, redacted text without escape sequences, and whether it is the recorder's note.
    lines: list[tuple[float, str, bool]] = []
