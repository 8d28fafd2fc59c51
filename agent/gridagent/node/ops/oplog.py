"""The journal of this node's operations. Each is on disk before it takes effect.

Launch specs are not recorded, because a command line may contain secrets.
"""

import hashlib
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from gridagent.common.clock import SYSTEM_CLOCK
from gridagent.common.host.reserve import with_reserve
from gridagent.common.journal import Journal, JournalError, JournalFull, read, verify
from gridagent.errors import ConfigError, Refused
from gridagent.job.ports import Clock
from gridagent.wire import OpRequest, OpStatus, plain

#: Operations that no recovery needs. On a full disk they are refused, and leave the reserve alone.
_CAN_WAIT = frozenset({"evidence.collect", "node.renew", "node.load"})


class OpRecord(msgspec.Struct):
    """One accepted operation and its status."""

    request: OpRequest
    status: OpStatus
    sha256: str  #: of the request's original args
    t_end_unix_s: float = 0.0


class OpLog:
    """Opens and replays the journal. Raises `JournalError`, or `ConfigError` if it was altered.

    An operation that was accepted but never ended is `interrupted`: the agent died during it, and only
    inspection can show whether it took effect.
    """

    def __init__(self, folder: Path, clock: Clock = SYSTEM_CLOCK) -> None:
        self.clock = clock  #: of its entries
        self._home = folder.parent
        self._journal = with_reserve(self._home, lambda: Journal(folder, clock.unix_s))
        self.entries: dict[str, OpRecord] = {}
        found = verify(folder)
        if not found.ok:
            self._journal.close()
            raise ConfigError(
                f"record {found.first_bad} of {folder}: {found.what}. This node's history cannot be trusted:"
                " find out who changed it, then restore an intact copy or move the folder away"
            )
        for record in read(folder):
            if record.kind == "step":
                self._replay(record.data, record.t_unix_s)
        for entry in self.entries.values():
            if entry.status.state == "accepted":
                entry.status = msgspec.structs.replace(
                    entry.status,
                    state="interrupted",
                    error="the agent exited during the operation; check whether it took effect",
                )

    def accept(self, request: OpRequest, actor: str) -> OpRecord:
        """Record a new operation. Raises `Refused` (disk-full, journal), in which case it is not accepted."""
        written = {
            "event": "accepted",
            "request": plain(_for_journal(request)),
            "args_sha256": args_digest(request),
        }
        t_unix_s = self._append(actor, written, urgent=request.kind not in _CAN_WAIT)
        return self._replay({**written, "request": plain(request)}, t_unix_s)

    def end(self, entry: OpRecord, actor: str, *, error: str = "", value: Any = None) -> None:
        """Record how an operation ended. If the write fails, the result is kept in memory only."""
        data = {
            "event": "failed" if error else "done",
            "id": entry.request.id,
            "error": error,
            "value": value,
        }
        try:
            t_unix_s = self._append(actor, data)
        except Refused as refused:
            t_unix_s = entry.status.t_unix_s
            data["error"] = f"{error} (not in the journal: {refused})" if error else ""
        self._replay(data, t_unix_s)

    def note(self, actor: str, data: dict[str, Any]) -> None:
        """Record an event that is not an operation, e.g. a freeze or a revocation list. Raises `Refused`."""
        self._append(actor, data, kind="audit")

    def close(self) -> None:
        """Close the journal and release its lock."""
        self._journal.close()

    def _append(self, actor: str, data: dict[str, Any], kind: str = "step", *, urgent: bool = True) -> float:
        append = partial(self._journal.append, kind, actor, data)
        try:
            return (with_reserve(self._home, append) if urgent else append()).t_unix_s
        except JournalFull as error:
            raise Refused("disk-full", f"nothing was done: {error}") from error
        except JournalError as error:
            raise Refused("journal", f"nothing was done: {error}") from error

    def _replay(self, data: dict[str, Any], t_unix_s: float) -> OpRecord:
        """Apply one record to `entries`, both when it is written and when it is read back."""
        if data["event"] == "accepted":
            request = msgspec.convert(data["request"], OpRequest)
            status = OpStatus(
                id=request.id, kind=request.kind, run=request.run, state="accepted", t_unix_s=t_unix_s
            )
            sha256 = data.get("args_sha256") or args_digest(request)
            entry = self.entries[request.id] = OpRecord(request, status, sha256)
        else:
            entry = self.entries[data["id"]]
            entry.t_end_unix_s = t_unix_s
            entry.status = msgspec.structs.replace(
                entry.status, state=data["event"], error=data["error"], value=data["value"]
            )
        return entry


_canonical = msgspec.json.Encoder(order="deterministic").encode


def args_digest(request: OpRequest) -> str:
    """Return the SHA-256 of the args as JSON with sorted keys."""
    return hashlib.sha256(_canonical(request.args)).hexdigest()


def _for_journal(request: OpRequest) -> OpRequest:
    """Return the request as journaled, with its launch spec reduced to job, rank and digest."""
    launch = request.args.get("launch")
    if not isinstance(launch, dict):
        return request
    summary = {"job": launch.get("job"), "rank": launch.get("rank")}
    summary["sha256"] = hashlib.sha256(_canonical(launch)).hexdigest()
    return msgspec.structs.replace(request, args={**request.args, "launch": summary})
