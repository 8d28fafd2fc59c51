"""Remember which snapshot and checkpoint settings an operator has given to which user's job.

A process reports its own settings, and they name a series, a tenant, a key and other nodes' addresses. A
guest's count only if they were ordered for it. Each order is an empty file, named by its digest.
"""

import contextlib
import functools
import hashlib
import json
import time
from collections.abc import Iterable
from pathlib import Path

import msgspec

from gridagent.common.home import Home
from gridagent.node.users.rights import is_guest
from gridagent.wire import Checkpointing, RankStatus, Replication
from gridagent.wire.owner import Owner

Order = Replication | Checkpointing
#: An order that no rank has followed for this long is forgotten.
_EXPIRY_S = 30 * 86400.0
_fields = functools.cache(msgspec.structs.fields)


class Orders:
    """The orders of one node, which the agent and its checkpoint server share."""

    def __init__(self, home: Home) -> None:
        self._folder = home.root / "orders"

    def record(self, owner: Owner | None, job: str, order: Order) -> None:
        """Let the owner's ranks of this job follow the order. Raises `OSError`."""
        if path := self._path(owner, job, order):
            self._folder.mkdir(mode=0o700, exist_ok=True)
            path.touch(mode=0o600)

    def allows(self, owner: Owner | None, job: str, order: Order) -> bool:
        """Return whether the owner's ranks of this job may follow the order."""
        return (path := self._path(owner, job, order)) is None or path.exists()

    def vetted(self, rank: RankStatus) -> RankStatus:
        """Return the status without any settings that the process has made up."""
        if not is_guest(rank.owner):
            return rank
        replication, saving = rank.protection.replication, rank.protection.saving
        protection = msgspec.structs.replace(
            rank.protection,
            guest=True,
            replication=replication
            if replication and self.allows(rank.owner, rank.job, replication)
            else None,
            saving=saving if saving and self.allows(rank.owner, rank.job, saving.order) else None,
        )
        return msgspec.structs.replace(rank, protection=protection)

    def sweep(self, ranks: Iterable[RankStatus]) -> None:
        """Renew the orders that these ranks follow, and forget expired ones."""
        with contextlib.suppress(OSError):
            for rank in map(self.vetted, ranks):
                if replication := rank.protection.replication:
                    self.record(rank.owner, rank.job, replication)
                if saving := rank.protection.saving:
                    self.record(rank.owner, rank.job, saving.order)
            for path in self._folder.iterdir():
                if time.time() - path.stat().st_mtime > _EXPIRY_S:
                    path.unlink()

    def _path(self, owner: Owner | None, job: str, order: Order) -> Path | None:
        if owner is None or not is_guest(owner):
            return None
        content = json.dumps([owner.uid, job, _settings(order)], sort_keys=True).encode()
        return self._folder / hashlib.sha256(content).hexdigest()


def _settings(value: object) -> object:
    """Return a message without its defaults, so that a field added by an upgrade changes no digest."""
    if isinstance(value, msgspec.Struct):
        found = ((field, getattr(value, field.name)) for field in _fields(type(value)))
        given = {field.name: _settings(got) for field, got in found if got not in (field.default, [], {})}
        for name in ("format", "is_signed"):  # they grant nothing, and an older rank drops them
            given.pop(name, None)
        return given
    return list(map(_settings, value)) if isinstance(value, list) else value
