"""Page when no controller can lead. It needs neither the database nor the journal, so it is no incident."""

import asyncio
import logging
import time
import uuid
from collections.abc import Callable
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from gridctl.config.ha_settings import Settings, ha_folder
from gridctl.control.fleet.known import KnownFleet
from gridctl.control.fleet.role import Role
from gridctl.control.incidents.notifier import RETRY_S
from gridctl.notify.config import LABELS, Config
from gridctl.notify.messages import render
from gridctl.notify.schedule import Notice, NoticeHistory, Subject, due
from gridctl.notify.send import DeliveryError, send
from gridctl.trust import TrustError, write_file

log = logging.getLogger("gridctl.control")


class OutageAlarm:
    """Pages from every controller, under one key: without the database they cannot agree on a sender."""

    def __init__(
        self, fleet: KnownFleet, role: Role, settings: Settings, config: Callable[[], Config]
    ) -> None:
        self._fleet, self._role, self._settings, self._config = fleet, role, settings, config
        self._file = ha_folder(fleet.home) / "outage.json"  #: so that it closes the alert after a restart
        self._history = NoticeHistory()
        self._sent: list[tuple[Notice, float]] = []
        self._led_unix_s = time.time()
        self._lost_s: float | None = None
        with suppress(OSError, msgspec.MsgspecError):
            self._sent = msgspec.json.decode(self._file.read_bytes(), type=list[tuple[Notice, float]])
        for notice, t_unix_s in self._sent:
            self._history.take_attempt(notice, "sent", t_unix_s)

    async def tick(self) -> None:
        """Send what is due, and wait for it."""
        role = self._role
        if over := bool(role.leader and not role.problem):
            self._lost_s, self._led_unix_s = None, time.time()
            self._history.undelivered.clear()
        else:
            self._lost_s = self._lost_s or time.monotonic()
            if time.monotonic() - self._lost_s < self._settings.outage_s:
                return
        if self._fleet.read_only not in ("", role.problem):
            return
        subject, config = self._subject(over=over), self._config()
        self._history.silences = self._fleet.state.notifications.silences
        notices = due(time.time(), {subject.id: subject}, config, self._history)
        await asyncio.gather(*(self._deliver(notice, subject, config) for notice in notices))

    def _subject(self, *, over: bool) -> Subject:
        name, role = self._fleet.config.fleet.name, self._role
        labels = {"incident": f"no-leader-{name}", "kind": "no_leader", "severity": "critical"}
        effect = "unless another controller leads, no fault is handled or reported; training goes on"
        return Subject(
            labels=dict.fromkeys(LABELS, "") | labels,
            title=f"controller {self._settings.url} of fleet {name} finds no leader",
            why=[] if over else [role.problem or "none is elected", effect],
            opened_unix_s=self._sent[0][1] if over and self._sent else self._led_unix_s,
            closed=over,
            outcome=f"{role.leader} leads",
        )

    async def _deliver(self, notice: Notice, subject: Subject, config: Config) -> None:
        about = f"{self._settings.url} {subject.opened_unix_s} {notice.key}"
        message = render(replace(notice, message_id=uuid.uuid5(uuid.NAMESPACE_URL, about).hex), [subject])
        lines = [line for line in message.lines if ": gridctl incident " not in line]
        try:
            if receiver := config.find_receiver(notice.receiver):
                await send(receiver, replace(message, lines=[*lines, "details: gridctl ha status"]))
        except DeliveryError as error:
            log.warning("cannot notify %s, retrying: %s", notice.receiver, error)
            self._history.take_attempt(notice, "failed", time.time())
            await asyncio.sleep(RETRY_S)
            return
        self._history.take_attempt(notice, "sent", time.time())
        self._sent = [*self._sent, (notice, time.time())] if self._history.threads else []
        with suppress(OSError, TrustError):  # a full disk may be the very problem
            write_file(self._file, msgspec.json.encode(self._sent), 0o600)
