"""Record notifications in the database, since a deposed leader cannot journal one that it was sending."""

import asyncio
from contextlib import suppress

import msgspec

from gridctl.control.failover.leadership import Leadership
from gridctl.control.incidents.notifier import Claim, Receipts
from gridctl.errors import Refused
from gridctl.ha.database import NoDatabase, Rows
from gridctl.journal.state import JournalState
from gridctl.model.records import Note
from gridctl.notify.schedule import Notice
from gridctl.notify.send import WHOLE_S

#: A sender that is silent for longer is dead. Its notice is then sent, perhaps again: never is worse.
CLAIM_S = WHOLE_S + 5.0
_RETRY_S = 0.5

_CLAIM = """
WITH purged AS (DELETE FROM gridctl.notices WHERE begun < now() - interval '7 days' AND key <> %(key)s)
INSERT INTO gridctl.notices AS known
SELECT %(key)s, %(sender)s, now(), false FROM gridctl.cluster WHERE term = %(term)s
ON CONFLICT (key) DO UPDATE SET sender = excluded.sender, begun = now()
WHERE known.sent OR known.sender = excluded.sender OR known.begun < now() - make_interval(secs => %(claim_s)s)
RETURNING sent
"""
_RELEASE = "DELETE FROM gridctl.notices WHERE key = %(key)s AND sender = %(sender)s AND NOT sent"


class SharedReceipts(Receipts):
    """Keeps the next leader from repeating a notification, or from losing it."""

    drain_s = 5.0

    def __init__(self, leadership: Leadership, state: JournalState) -> None:
        self._leadership, self._state = leadership, state

    def may_send(self) -> bool:
        return bool(self._leadership.term)

    def begin(self, notice: Notice) -> None:
        text = f"notifying {notice.receiver} of {notice.thread}"
        with suppress(Refused):  # `may_send` stops a deposed leader; nothing else may stop a page
            self._state.write(Note(sending=msgspec.to_builtins(notice), text=text))

    async def claim(self, key: str) -> Claim:
        with suppress(NoDatabase):
            if (rows := await self._run(_CLAIM, key)) and self._leadership.term:
                return "sent" if rows[0][0] else "send"
        await self.release(key)
        return "wait"

    async def release(self, key: str) -> None:
        with suppress(NoDatabase):
            await self._run(_RELEASE, key)

    async def keep(self, key: str) -> None:
        while True:
            with suppress(NoDatabase):
                await self._run("UPDATE gridctl.notices SET sent = true WHERE key = %(key)s", key)
                return
            await asyncio.sleep(_RETRY_S)

    async def _run(self, sql: str, key: str) -> Rows:
        own = self._leadership
        values = {"key": key, "sender": own.settings.url, "term": own.term, "claim_s": CLAIM_S}
        return await asyncio.to_thread(own.cluster.database.repeat, sql, values)
