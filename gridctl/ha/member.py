"""A row of `gridctl ha status`; a laptop reads it without the database's driver."""

import msgspec


class Member(msgspec.Struct, frozen=True):
    """A controller as it last reported itself."""

    url: str
    role: str  #: leader, standby, unfit (see `problem`) or silent
    seen_ago_s: float | None
    journal_seq: int
    problem: str
