"""The log of operators' trust actions, one per line: `trust/acts.jsonl`.

The commands that create, grant and revoke certificates work without a controller, but only the controller
writes the journal; it imports these lines (`gridctl.control.fleet.trust.tls`). They contain no secrets.
"""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Literal

import msgspec

from gridagent.common.locks import lock_descriptor
from gridctl.trust.errors import TrustError

FILE = "acts.jsonl"

ActionKind = Literal[
    "init",
    "renew-issuer",
    "replace-issuer",
    "enroll",
    "grant",
    "invite",
    "revoke",
    "backup",
    "ha-invite",
    "ha-join",
]


class TrustAction(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One action. `serials`: of the certificates that it issued or revoked, in hexadecimal."""

    what: ActionKind
    target: str  #: a fleet, a node, operator/NAME, viewer/NAME or a serial
    who: str
    t_unix_s: float
    reason: str = ""
    serials: list[str] = []
    node: str = ""  #: the target, if it is a node
    text: str = ""  #: for `gridctl audit show`


def note(trust_dir: Path, action: TrustAction) -> None:
    """Append an action and fsync it. Raises `TrustError`, which does not undo the action."""
    line = msgspec.json.encode(action) + b"\n"
    try:
        fd = os.open(trust_dir / FILE, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o600)
        try:
            lock_descriptor(fd, wait=True, if_supported=True)
            size = os.fstat(fd).st_size
            if size and os.pread(fd, 1, size - 1) != b"\n":
                line = b"\n" + line  # end a partial line left by a full disk
            if os.write(fd, line) != len(line):
                raise OSError("the disk is full")
            os.fsync(fd)
        finally:
            os.close(fd)
    except OSError as error:
        text = (
            f"{action.what} of {action.target} succeeded, but cannot be logged in {trust_dir / FILE}: {error}"
        )
        raise TrustError(text) from error


def read_acts(trust_dir: Path) -> Iterator[tuple[int, TrustAction]]:
    """Yield each action with its line number, skipping partial and unparsable lines."""
    try:
        lines = (trust_dir / FILE).read_bytes().split(b"\n")[:-1]
    except FileNotFoundError:
        return
    for number, line in enumerate(lines):
        try:
            yield number, msgspec.json.decode(line, type=TrustAction)
        except msgspec.MsgspecError:
            continue
