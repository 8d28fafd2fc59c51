"""Escrow keys as people see them, and who holds their shares."""

from typing import Annotated

import msgspec

from gridctl.model.plans import Gate

#: SLIP-39's limit.
HOLDERS_MAX = 16
_Hex = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{64}\Z")]


class Split(msgspec.Struct, frozen=True):
    """An X25519 key whose private half exists only as shares. Nothing here is secret."""

    public: _Hex
    threshold: int
    holders: dict[str, _Hex]  #: name -> SHA-256 of their share

    def __str__(self) -> str:
        return f"{self.threshold} of {', '.join(self.holders)}"


class KeyRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """POST /v1/keys/VERB."""

    tenant: str
    gate: Gate
    split: Split | None = None  #: split
    share: Annotated[str, msgspec.Meta(max_length=4096)] = ""  #: unlock
    shares_lost: bool = False  #: merge


class KeyStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A tenant's escrow: a row of GET /v1/keys."""

    tenant: str
    state: str  #: whole, locked, unlocked or unreadable
    key: str = ""  #: the start of the newest public key
    older: int = 0  #: keys that are not retired yet
    split: str = ""  #: the one in force
    proposed: str = ""  #: one that waits for its shares
    given: list[str] = []  #: holders whose shares wait for the others
    todo: str = ""  #: what people have to do
