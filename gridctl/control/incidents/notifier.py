"""Send incident notifications, retry until delivered, and journal what was sent.

A new controller continues from the journal. If one is killed between sending a message and journaling it, the
message is sent again. PagerDuty and Alertmanager deduplicate it by key; a chat or a mailbox shows it twice.
"""

import asyncio
import contextlib
import logging
import secrets
import time
from collections.abc import Coroutine
from typing import Any

import msgspec

from gridctl.control.fleet.state import FleetState
from gridctl.errors import ConfigError, Refused
from gridctl.model.findings import SEVERITIES
from gridctl.model.notices import Late, NotifyStatus, ReceiverStatus, Silence, SilenceWanted, in_words
from gridctl.model.runs import Incident
from gridctl.notify import messages
from gridctl.notify.config import LABELS, Config, load
from gridctl.notify.schedule import Notice, Past, Subject, due
from gridctl.notify.send import NotTold, send

#: Alertmanager loses its alerts on restart, so they are resent this often.
REFRESH_S = 60.0
RETRY_S, RETRY_MAX_S = 5.0, 600.0
#: Drop a notice that could not be delivered for this long.
GIVE_UP_S = 86400.0
#: Concurrent sends per receiver, so that a hung receiver does not block the others.
AT_ONCE = 2
SILENCE_MAX_S = 92 * 86400.0

log = logging.getLogger("gridctl.control")


class Trial(msgspec.Struct):
    """Retry state of an undelivered notice."""

    since_unix_s: float
    count: int = 0
    next_unix_s: float = 0.0
    text: str = ""


class Notifier:
    """One per controller. A read-only controller sends nothing, since another one may be sending."""

    def __init__(self, fleet: FleetState) -> None:
        self._fleet = fleet
        self.trials: dict[tuple[str, ...], Trial] = {}  #: notice's key -> why it is late
        self.misread = ""  #: the error in notify.toml, if any; the previous config stays in force
        self._config = Config()
        self._stamp = -1
        self._refreshed_s = float("-inf")
        self._sending: dict[tuple[str, ...], asyncio.Task[None]] = {}

    @property
    def past(self) -> Past:
        """What was sent."""
        return self._fleet.ledger.told

    async def turn(self) -> None:
        """Start sending the notices that are due, without waiting for delivery."""
        self._reread()
        if self._fleet.read_only or not self._config.route:
            return
        now_unix_s = time.time()
        subjects = self._subjects()
        for notice in due(now_unix_s, subjects, self._config, self.past):
            trial = self.trials.get(notice.key)
            waits = trial is not None and now_unix_s < trial.next_unix_s
            if waits or notice.key in self._sending or self._in_hand(notice.receiver) >= AT_ONCE:
                continue
            message = messages.write(notice, [subjects[n] for n in notice.incidents if n in subjects])
            self._begin(notice.key, self._tell(message))
        loop_s = asyncio.get_running_loop().time()
        if loop_s - self._refreshed_s >= REFRESH_S and () not in self._sending:
            self._refreshed_s = loop_s
            self._begin((), self._refresh(subjects))

    def silence(self, wanted: SilenceWanted) -> Silence:
        """Silence matching notifications until the given time. Raises `Refused`."""
        now_unix_s = time.time()
        if unknown := sorted(set(wanted.match) - set(LABELS)):
            raise Refused(
                "bad-request", f"unknown label {', '.join(unknown)}; choose from {', '.join(LABELS)}"
            )
        if not wanted.match or not any(pattern.strip("* ") for pattern in wanted.match.values()):
            raise Refused("bad-request", "that would silence everything: give a matcher, e.g. node=n3")
        if not wanted.reason.strip():
            raise Refused("not-confirmed", "a silence needs a reason; it is recorded in the journal")
        if not 0 < wanted.until_unix_s - now_unix_s <= SILENCE_MAX_S:
            raise Refused(
                "bad-request", f"a silence must end within the next {SILENCE_MAX_S / 86400:.0f} days"
            )
        silence = Silence(
            id=f"s-{secrets.token_hex(4)}",
            match=wanted.match,
            until_unix_s=wanted.until_unix_s,
            who=wanted.who,
            reason=wanted.reason,
        )
        text = f"{wanted.who} silenced {in_words(wanted.match)}: {wanted.reason}"
        self._fleet.ledger.append("audit", {"what": "silence", "text": text, **msgspec.to_builtins(silence)})
        return silence

    def unsilence(self, name: str, who: str, reason: str) -> Silence:
        """End a silence early. Raises `Refused`."""
        silence = self.past.silences.get(name)
        if silence is None or silence.until_unix_s <= time.time():
            raise Refused(
                "unknown-silence", f"there is no silence {name}: `gridctl notify status` lists them"
            )
        text = f"{who} ended the silence for {in_words(silence.match)}: {reason}"
        about = {"what": "unsilence", "id": name, "who": who, "reason": reason, "text": text}
        self._fleet.ledger.append("audit", about)
        return silence

    def status(self) -> NotifyStatus:
        """Return the receivers, what each was notified of, undelivered notices and active silences."""
        self._reread()
        now_unix_s = time.time()
        return NotifyStatus(
            file=str(self._fleet.home.notify_file),
            error=self.misread,
            read_only=self._fleet.read_only,
            receivers=[ReceiverStatus(r.name, r.kind, self._told_of(r.name)) for r in self._config.receiver],
            late=[
                Late(key[2], key[3], key[1], trial.count, trial.next_unix_s, trial.text)
                for key, trial in self.trials.items()
            ],
            silences=[s for s in self.past.silences.values() if s.until_unix_s > now_unix_s],
        )

    def _told_of(self, receiver: str) -> list[str]:
        return [thread.id for thread in self.past.threads.values() if receiver in thread.told]

    async def close(self) -> None:
        """Cancel sends in progress; the next controller repeats them."""
        for task in self._sending.values():
            task.cancel()
        await asyncio.gather(*self._sending.values(), return_exceptions=True)

    def _in_hand(self, receiver: str) -> int:
        return sum(key[2] == receiver for key in self._sending if key)

    def _begin(self, key: tuple[str, ...], work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._sending[key] = task
        task.add_done_callback(lambda _: self._sending.pop(key, None))

    async def _tell(self, message: messages.Message) -> None:
        notice = message.notice
        receiver = self._config.named(notice.receiver)
        try:
            if receiver is None:
                raise NotTold(f"notify.toml has no receiver {notice.receiver} any more", GIVE_UP_S)
            await send(receiver, message)
        except NotTold as error:
            self._late(notice, error)
            return
        self.trials.pop(notice.key, None)
        self._write(notice, "sent", message.subject)

    def _late(self, notice: Notice, error: NotTold) -> None:
        now_unix_s = time.time()
        trial = self.trials.setdefault(notice.key, Trial(now_unix_s))
        first = trial.count == 0
        trial.count += 1
        wait_s = max(error.again_s, min(RETRY_MAX_S, RETRY_S * 2.0 ** min(trial.count - 1, 20)))
        trial.next_unix_s, trial.text = now_unix_s + wait_s, str(error)
        if now_unix_s + wait_s - trial.since_unix_s > GIVE_UP_S:
            del self.trials[notice.key]
            self._write(notice, "given-up", f"gave up notifying {notice.receiver}: {error}")
        elif first:
            self._write(notice, "failed", f"cannot notify {notice.receiver}, retrying: {error}")

    def _write(self, notice: Notice, state: str, text: str) -> None:
        record: dict[str, Any] = msgspec.to_builtins(notice)
        about = {"incident": notice.thread, "state": state, "text": messages.one_line(text)}
        with contextlib.suppress(Refused):  # disk full: the notice is sent again, the lesser evil
            self._fleet.ledger.append("notice", {**record, **about})

    async def _refresh(self, subjects: dict[str, Subject]) -> None:
        """Resend open alerts to every Alertmanager, unjournaled. One that fails waits for the next round."""
        silent: set[str] = set()
        for thread in list(self.past.threads.values()):
            open_subjects = [
                subjects[name] for name in thread.incidents if name in subjects and not subjects[name].closed
            ]
            for name in thread.told.keys() - thread.closed if open_subjects else ():
                receiver = self._config.named(name)
                if receiver and receiver.kind == "alertmanager" and name not in silent:
                    notice = Notice(
                        thread=thread.id,
                        route=thread.route,
                        receiver=name,
                        event="grown",
                        incidents=[subject.id for subject in open_subjects],
                    )
                    try:
                        await send(receiver, messages.write(notice, open_subjects))
                    except NotTold:
                        silent.add(name)

    def _subjects(self) -> dict[str, Subject]:
        notified = {name for thread in self.past.threads.values() for name in thread.incidents}
        incidents = self._fleet.ledger.incidents
        chosen = {incident.id: incident for incident in incidents.open()}
        chosen |= {name: found for name in notified if (found := incidents.get(name))}
        return {name: self._subject(incident) for name, incident in chosen.items()}

    def _subject(self, one: Incident) -> Subject:
        node = self._fleet.nodes.get(one.node)
        severities = [str(found.get("severity")) for found in (*one.findings, one.decision) if found]
        known = [severity for severity in severities if severity in SEVERITIES]
        why = [str(line) for found in (one.decision, *one.findings[:1]) for line in found.get("why", [])]
        return Subject(
            labels={
                "incident": one.id,
                "kind": one.kind,
                "severity": max(known, key=SEVERITIES.index, default="warning"),
                "node": one.node,
                "rack": node.rack if node else "",
                "job": one.job,
                "owner": self._config.owner_of(one.job),
            },
            title=one.title,
            why=list(dict.fromkeys(why)),
            opened_unix_s=one.opened_unix_s,
            acked_by=one.acked_by,
            closed=one.state != "open",
            outcome=next((m.what for m in reversed(one.timeline) if m.kind == "incident"), ""),
        )

    def _reread(self) -> None:
        path = self._fleet.home.notify_file
        stamp = path.stat().st_mtime_ns if path.exists() else 0
        if stamp == self._stamp:
            return
        self._stamp = stamp
        try:
            self._config, self.misread = load(path), ""
        except ConfigError as error:
            self.misread = str(error)
            log.warning("%s; keeping the previous configuration", error)
