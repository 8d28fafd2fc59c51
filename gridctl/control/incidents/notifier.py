"""Send incident notifications, retry until delivered, and journal what was sent.

A new controller continues from the journal. If one is killed between sending a message and journaling it, the
message is sent again. PagerDuty and Alertmanager deduplicate it by key; a chat or a mailbox shows it twice.
"""

import asyncio
import hashlib
import logging
from collections.abc import Callable, Coroutine
from typing import Any, Literal

import msgspec
from msgspec.structs import replace

from gridagent.common.backoff import backoff_s
from gridctl.common.skipping import skip_if_refused
from gridctl.common.tasks import cancel_all
from gridctl.control.fleet.known import KnownFleet
from gridctl.control.fleet.tenants.tenancy import Tenancy
from gridctl.control.incidents.digests import gather
from gridctl.control.incidents.job_notices import (
    first_exit,
    last_death,
    own_news,
    routine,
    settling,
    severity_of,
    urgent_news,
)
from gridctl.control.incidents.pages import subjects_to_notify
from gridctl.control.incidents.unattended import EXPECTED, Judgement, judge_now
from gridctl.detect.job.dead_ranks import RANK_DIED
from gridctl.errors import ConfigError, Refused
from gridctl.journal.incidents import incident_record
from gridctl.journal.tenants import TenantNames
from gridctl.model.display.digest import Digest
from gridctl.model.display.notices import (
    NotifyStatus,
    PendingNotice,
    ReceiverStatus,
    Silence,
    SilenceRequest,
    format_matchers,
)
from gridctl.model.records import Audit, NoticeRecord
from gridctl.model.recovery.quorum import LEFT_OUT
from gridctl.model.runs import Incident
from gridctl.model.security.masking import foreign_names, masked
from gridctl.notify import digest, messages
from gridctl.notify.config import HANDLED, LABELS, NOTICES, Config, Labels, load
from gridctl.notify.schedule import DIGEST, Notice, NoticeHistory, Subject, due
from gridctl.notify.send import DeliveryError, send
from gridctl.runbook.fixes import FixInputs

#: Alertmanager loses its alerts on restart, so they are resent this often.
REFRESH_S = 60.0
RETRY_S, RETRY_MAX_S = 5.0, 600.0
#: Drop a notice that could not be delivered for this long.
GIVE_UP_S = 86400.0
#: Concurrent sends per receiver, so that a hung receiver does not block the others.
CONCURRENT_SENDS_MAX = 2
SILENCE_MAX_S = 92 * 86400.0
#: An incident that closed before anybody was told of it is still reported for this long.
OWED_S = 900.0
_CAUSE_CHARS_MAX = 120
#: These drop a repeat, so their notices need not wait for an earlier sender.
_DEDUPLICATING = ("pagerduty", "alertmanager")

log = logging.getLogger("gridctl.control")


class Retry(msgspec.Struct):
    """Retry state of an undelivered notice."""

    since_unix_s: float
    count: int = 0
    next_unix_s: float = 0.0
    text: str = ""


Claim = Literal["send", "sent", "wait"]


class Receipts:
    """Keeps several controllers from sending one notice. A single controller has nothing to keep."""

    drain_s = 0.0  #: how long a controller that stops waits for its sends

    def may_send(self) -> bool:
        return True

    def begin(self, notice: Notice) -> None:
        """The notice is about to be sent for the first time."""

    async def claim(self, key: str) -> Claim:
        """Return whether to send the notice, only to journal it, or to wait for another sender."""
        return "send"

    async def release(self, key: str) -> None:
        """The notice was not delivered."""

    async def keep(self, key: str) -> None:
        """The notice was delivered, but could not be journaled."""


class Notifier:
    """One per controller. A read-only controller sends nothing, since another one may be sending."""

    def __init__(self, fleet: KnownFleet, tenancy: Tenancy) -> None:
        self._fleet, self._tenancy = fleet, tenancy
        self.receipts = Receipts()
        self.retries: dict[tuple[str, ...], Retry] = {}  #: notice's key -> why it is late
        self.config_error = ""  #: the error in notify.toml, if any; the previous config stays in force
        self._config = Config()
        self._stamp = -1
        #: Returns what recommendations are chosen from; for a tenant, it is given a test for its jobs.
        self.fix_inputs: Callable[[Callable[[str], bool] | None], FixInputs] | None = None
        self._was_read_only = ""
        self._refreshed_s = float("-inf")
        self._sending: dict[tuple[str, ...], asyncio.Task[None]] = {}
        self._empty_digests: set[tuple[str, ...]] = set()  #: keys of those that have nothing to report

    @property
    def history(self) -> NoticeHistory:
        """What was sent."""
        return self._fleet.state.notifications

    def current_config(self) -> Config:
        """Return notify.toml, as it was last valid."""
        self._reread()
        return self._config

    async def tick(self) -> None:
        """Start sending the notices that are due, without waiting for delivery."""
        self._reread()
        if (why := self._fleet.read_only) and why != self._was_read_only:
            log.warning("NOBODY IS NOTIFIED of incidents by this controller: %s", why)
        self._was_read_only = why
        if why:
            return
        now_unix_s = self._fleet.clock.unix_s()
        if self._config.route:
            self._send_notices(now_unix_s)
        if self._fleet.policy.unattended and self._fleet.policy.digest.at:
            self._send_digests(now_unix_s)

    def _send_notices(self, now_unix_s: float) -> None:
        subjects = self._subjects(now_unix_s)
        for notice in due(now_unix_s, subjects, self._config, self.history):
            if self._must_wait(notice, now_unix_s):
                continue
            message = messages.render(
                self._with_id(notice), [subjects[n] for n in notice.incidents if n in subjects]
            )
            self._begin(notice.key, self._deliver(message))
        loop_s = asyncio.get_running_loop().time()
        if loop_s - self._refreshed_s >= REFRESH_S and () not in self._sending:
            self._refreshed_s = loop_s
            self._begin((), self._refresh(subjects))

    def _send_digests(self, now_unix_s: float) -> None:
        fleet = self._fleet
        at, tenants = fleet.policy.digest.at, list(self._tenancy.tenants.by_name)
        found = list(digest.due_digests(now_unix_s, at, self._config, tenants, self.history))
        keys = {notice.key for notice, *_ in found}
        self._empty_digests &= keys
        for key in [key for key in self.retries if key[3] == DIGEST and key not in keys]:
            del self.retries[key]  # the next digest covers its period too
        for notice, tenant, since_unix_s, until_unix_s in found:
            if notice.key in self._empty_digests or self._must_wait(notice, now_unix_s):
                continue
            made = gather(fleet, since_unix_s, until_unix_s, now_unix_s, tenant=tenant)
            if tenant:
                made = msgspec.convert(masked(msgspec.to_builtins(made), self._foreign_names(tenant)), Digest)
            if (
                made.faults
                or made.other_faults
                or made.swaps
                or any(since_unix_s <= w.t_unix_s < until_unix_s for w in made.waiting)
            ):
                self._begin(notice.key, self._deliver(digest.message(self._with_id(notice), made)))
            else:
                self._empty_digests.add(notice.key)

    def _must_wait(self, notice: Notice, now_unix_s: float) -> bool:
        retry = self.retries.get(notice.key)
        return (
            (retry is not None and now_unix_s < retry.next_unix_s)
            or notice.key in self._sending
            or self._sends_in_progress(notice.receiver) >= CONCURRENT_SENDS_MAX
        )

    def silence(self, request: SilenceRequest, within: Labels | None = None) -> Silence:
        """Silence what matches both the request and `within`, until the given time. Raises `Refused`."""
        now_unix_s = self._fleet.clock.unix_s()
        if unknown := sorted(set(request.match) - set(LABELS)):
            raise Refused(
                "bad-request", f"unknown label {', '.join(unknown)}; choose from {', '.join(LABELS)}"
            )
        if not request.match or not any(pattern.strip("*, ") for pattern in request.match.values()):
            raise Refused("bad-request", "that would silence everything: give a matcher, e.g. node=n3")
        if not request.reason.strip():
            raise Refused("not-confirmed", "a silence needs a reason; it is recorded in the journal")
        if not 0 < request.until_unix_s - now_unix_s <= SILENCE_MAX_S:
            raise Refused(
                "bad-request", f"a silence must end within the next {SILENCE_MAX_S / 86400:.0f} days"
            )
        silence = Silence(
            id=self._fleet.state.new_id("s"),
            match=request.match | (within or {}),
            until_unix_s=request.until_unix_s,
            who=request.who,
            reason=request.reason,
        )
        text = f"{request.who} silenced {format_matchers(silence.match)}: {request.reason}"
        self._fleet.state.write(Audit.of(silence, what="silence", text=text))
        return silence

    def unsilence(self, name: str, who: str, reason: str) -> Silence:
        """End a silence early. Raises `Refused`."""
        silence = self.history.silences.get(name)
        if silence is None or silence.until_unix_s <= self._fleet.clock.unix_s():
            raise Refused(
                "unknown-silence", f"there is no silence {name}: `gridctl notify status` lists them"
            )
        text = f"{who} ended the silence for {format_matchers(silence.match)}: {reason}"
        self._fleet.state.write(Audit(what="unsilence", id=name, who=who, reason=reason, text=text))
        return silence

    def status(self) -> NotifyStatus:
        """Return the receivers, what each was notified of, undelivered notices and active silences."""
        self._reread()
        now_unix_s = self._fleet.clock.unix_s()
        return NotifyStatus(
            file=str(self._fleet.home.notify_file),
            error=self.config_error,
            read_only=self._fleet.read_only,
            receivers=[
                ReceiverStatus(r.name, r.kind, self._notified_threads(r.name)) for r in self._config.receiver
            ],
            late=[
                PendingNotice(key[2], key[3], key[1], retry.count, retry.next_unix_s, retry.text)
                for key, retry in self.retries.items()
            ],
            silences=[s for s in self.history.silences.values() if s.until_unix_s > now_unix_s],
        )

    def _notified_threads(self, receiver: str) -> list[str]:
        return [thread.id for thread in self.history.threads.values() if receiver in thread.told]

    async def close(self) -> None:
        """Cancel sends in progress; the next controller repeats them."""
        if self._sending and self.receipts.drain_s:
            await asyncio.wait(self._sending.values(), timeout=self.receipts.drain_s)
        await cancel_all(*self._sending.values())

    def _sends_in_progress(self, receiver: str) -> int:
        return sum(key[2] == receiver for key in self._sending if key)

    def _begin(self, key: tuple[str, ...], work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._sending[key] = task
        task.add_done_callback(lambda _: self._sending.pop(key, None))

    def _with_id(self, notice: Notice) -> Notice:
        # With the last notice's seq, because the same one is due again after an incident is reopened.
        after = self._fleet.state.notice_seqs.get(notice.key[:3])
        new = hashlib.sha256(msgspec.json.encode([notice.key, after])).hexdigest()
        return msgspec.structs.replace(notice, message_id=notice.message_id or new)

    async def _deliver(self, message: messages.Message) -> None:
        notice = message.notice
        receiver = self._config.find_receiver(notice.receiver)
        if notice.key not in self.history.begun and notice.key not in self.retries:
            self.receipts.begin(notice)
        claim = await self.receipts.claim(receipt := notice.message_id)
        if claim == "wait" and not (receiver and receiver.kind in _DEDUPLICATING):
            return
        try:
            if receiver is None:
                raise DeliveryError(f"notify.toml has no receiver {notice.receiver} any more", GIVE_UP_S)
            if claim != "sent":
                await send(receiver, message, self.receipts.may_send)
        except DeliveryError as error:
            if self.receipts.may_send():
                self._schedule_retry(notice, error)
            await self.receipts.release(receipt)
            return
        self.retries.pop(notice.key, None)
        if not self._write(notice, "sent", message.subject):
            await self.receipts.keep(receipt)

    def _schedule_retry(self, notice: Notice, error: DeliveryError) -> None:
        now_unix_s = self._fleet.clock.unix_s()
        retry = self.retries.setdefault(notice.key, Retry(now_unix_s))
        first = retry.count == 0
        retry.count += 1
        wait_s = max(error.retry_after_s, backoff_s(retry.count, RETRY_S, RETRY_MAX_S))
        retry.next_unix_s, retry.text = now_unix_s + wait_s, str(error)
        if now_unix_s + wait_s - retry.since_unix_s > GIVE_UP_S:
            del self.retries[notice.key]
            self._write(notice, "given-up", f"gave up notifying {notice.receiver}: {error}")
        elif first:
            self._write(notice, "failed", f"cannot notify {notice.receiver}, retrying: {error}")

    def _write(self, notice: Notice, state: str, text: str) -> bool:
        incident = "" if notice.event == DIGEST else notice.thread
        record = NoticeRecord.of(notice, incident=incident, state=state, text=messages.one_line(text))
        # Disk full: the notice is sent again, the lesser evil.
        with skip_if_refused("journaling a notice", repeats=True):
            self._fleet.state.write(record)
            return True
        return False

    async def _refresh(self, subjects: dict[str, Subject]) -> None:
        """Resend open alerts to every Alertmanager, unjournaled. One that fails waits for the next round."""
        silent: set[str] = set()
        for thread in list(self.history.threads.values()):
            open_subjects = [
                subjects[name] for name in thread.incidents if name in subjects and not subjects[name].closed
            ]
            for name in thread.told.keys() - thread.closed if open_subjects else ():
                receiver = self._config.find_receiver(name)
                if receiver and receiver.kind == "alertmanager" and name not in silent:
                    notice = Notice(
                        thread=thread.id,
                        route=thread.route,
                        receiver=name,
                        event="grown",
                        incidents=[subject.id for subject in open_subjects],
                    )
                    try:
                        await send(receiver, messages.render(notice, open_subjects), self.receipts.may_send)
                    except DeliveryError:
                        silent.add(name)

    def _subjects(self, now_unix_s: float) -> dict[str, Subject]:
        notified = {name for thread in self.history.threads.values() for name in thread.incidents}
        notified.update(name for notice in self.history.begun.values() for name in notice.incidents)
        incidents = self._fleet.state.incidents
        judged = self._judge(notified, now_unix_s)
        chosen = {i.id: i for i in incidents.open() if not routine(i, now_unix_s)}
        for name in settling(incidents.open(), now_unix_s):
            if not judged.get(name, Judgement()).why:
                chosen.pop(name, None)
        chosen = {name: i for name, i in chosen.items() if judged.get(name, Judgement()).state != EXPECTED}
        owed = {name for name, found in judged.items() if self._is_owed(name, found, now_unix_s)}
        chosen |= {name: found for name in notified | owed if (found := incidents.get(name))}

        def subject_of(incident: Incident) -> Subject:
            subject = self._subject(incident, judged.get(incident.id, Judgement()))
            return msgspec.structs.replace(subject, closed=False) if incident.id in owed else subject

        subjects = subjects_to_notify(now_unix_s, chosen, subject_of, self._config, self.history)
        for name, subject in subjects.items():
            # News of a job's death comes from another incident, whose route may be the site's.
            if subject.news and (tenant := self._config.limit_of(subject.labels)):
                subjects[name] = self._limited(subject, tenant)
        return subjects

    def _judge(self, notified: set[str], now_unix_s: float) -> dict[str, Judgement]:
        """Judge the incidents that are open, in a thread, or just closed. Empty unless unattended."""
        if not self._fleet.policy.unattended:
            return {}
        incidents = self._fleet.state.incidents
        # A recovery may get stuck after a run of it has closed its incident.
        names = notified | incidents.handling.recovering()
        names |= {i.id for i in incidents.recent(now_unix_s) if _is_fresh(i, now_unix_s)}
        names |= {
            name for name, left in incidents.handling.gave_up.items() if now_unix_s - left.t_unix_s < OWED_S
        }
        paging = {name for route, name in self.history.known if not route.endswith(NOTICES)}
        judged = {}
        for incident in filter(None, map(incidents.get, names)):
            found = judge_now(self._fleet, incident, now_unix_s)
            if incident.id in paging:  # whoever was paged must not be told that it is nothing
                found = Judgement() if found.is_quiet else found
            elif not found.is_quiet:
                self._raise_again(incident, found)
            judged[incident.id] = found
        return judged

    def _raise_again(self, incident: Incident, found: Judgement) -> None:
        """Undo a close or an acknowledgement from when gridctl handled it: either would prevent the page."""
        state = self._fleet.state
        if incident.state == "closed":
            if incident.id not in state.incidents.handling.by_incident:  # the recovery's own incident pages
                return
            is_due = incident.closed_unix_s < found.since_unix_s and not (
                incident.verdict or incident.merged_into
            )
        else:
            is_due = bool(found.why or incident.id in self.history.noticed)
        key = ["unhandled", incident.id, incident.closed_unix_s]
        if not is_due or tuple(key) in state.journaled_keys:
            return
        cause = state.incidents.get(incident.part_of)
        for one in (incident, *([cause] if cause and cause.state == "open" and cause.members else [])):
            if one.acked_by or one.state == "closed":
                why = f"a person is needed: {found.why or 'gridctl does not handle it any more'}"
                with skip_if_refused(f"reopening incident {one.id}", repeats=True):
                    state.write(replace(incident_record(one, "open"), unhandled=why, key=key))

    def _is_owed(self, name: str, found: Judgement, now_unix_s: float) -> bool:
        """Return whether a closed incident is still to be reported: it was handled, or left to a person."""
        incidents, history = self._fleet.state.incidents, self.history
        incident = incidents.get(name)
        if not incident or incident.state == "open" or incident.verdict or incident.merged_into:
            return False
        if not _is_fresh(incident, now_unix_s) or incident.acked_by or name in history.paged:
            return False
        if not found.is_quiet:
            return bool(found.why) and name in incidents.handling.by_incident
        cause = incidents.get(incident.part_of)
        same_cause = (name, *(cause.members if cause else ()))
        told = {receiver for other in same_cause for receiver in history.noticed.get(other, ())}
        route = self._config.route_for(self._subject(incident, found).labels)
        return route is not None and not told.issuperset(route.receivers)

    def _subject(self, incident: Incident, judged: Judgement) -> Subject:
        node = self._fleet.nodes.get(incident.node)
        gave_up = None if judged.is_quiet else self._fleet.state.incidents.handling.gave_up.get(incident.id)
        grounds = incident.findings[-1:] if incident.kind == LEFT_OUT else incident.findings[:1]
        why = [
            str(line)
            for found in last_death(incident) or (incident.decision, *grounds)
            for line in found.get("why", [])
        ]
        news = own_news(incident)
        if gave_up and not last_death(incident):
            why = list(map(str, gave_up.lines))
            news = {f"{incident.id} gave-up {gave_up.t_unix_s:.0f}": []}
        if judged.why:
            why = [*why, judged.why] if gave_up and gave_up.why == judged.why else [judged.why, *why]
        subject = Subject(
            labels={
                "incident": incident.id,
                "kind": incident.kind,
                "severity": "info" if judged.is_quiet else severity_of(incident),
                "node": incident.node,
                "rack": node.rack if node else "",
                "job": incident.job,
                "owner": self._config.owner_of(incident.job),
                **({"tenant": incident.tenant} if incident.tenant else {}),
                **({HANDLED: "true"} if judged.is_quiet else {}),
            },
            title=incident.title,
            why=list(dict.fromkeys(why)),
            opened_unix_s=incident.opened_unix_s,
            news=news,
            acked_by=incident.acked_by,
            closed=incident.state != "open",
            outcome=next((m.what for m in reversed(incident.timeline) if m.kind == "incident"), ""),
        )
        tenant = self._config.limit_of(subject.labels)
        # An exception's text is the job's own, and the job may be a guest on the tenant's node.
        if (how := first_exit(incident)) and (not tenant or self._tenancy.of_job(incident.job) == tenant):
            subject = _with_exit(subject, how)
        if incident.state == "open":
            try:
                subject = self._with_fix(subject, incident, tenant)
            except Exception:  # a page without advice is better than none
                log.exception("no recommended action for %s", incident.id)
        return self._limited(subject, tenant) if tenant else subject

    def _with_fix(self, subject: Subject, incident: Incident, tenant: str) -> Subject:
        if self.fix_inputs is None:
            return subject
        inputs = self.fix_inputs((lambda job: self._tenancy.of_job(job) == tenant) if tenant else None)
        fix = inputs.fix_of(incident)
        stall = next((stall for stall in inputs.stalls.values() if stall.fix is fix), None)
        news = subject.news
        if HANDLED not in subject.labels:
            is_paged = incident.id in self.history.paged
            news = news | urgent_news(incident, fix, stall, self._fleet.clock.unix_s(), is_paged=is_paged)
        exit_unix_s = stall.exit_unix_s if stall else 0.0
        return msgspec.structs.replace(subject, fix=fix.line, exit_unix_s=exit_unix_s, news=news)

    def _foreign_names(self, tenant: str) -> Callable[[str], bool]:
        journaled = TenantNames(self._fleet.state.tenants, self._tenancy.tenants, tenant)
        return foreign_names(self._fleet.nodes, tenant, journaled)

    def _limited(self, subject: Subject, tenant: str) -> Subject:
        """Return a subject without the names of other tenants, their jobs and their nodes."""
        is_foreign = self._foreign_names(tenant)
        shown = masked(msgspec.to_builtins(subject), is_foreign)
        if is_foreign(subject.labels["job"]):  # a guest on the tenant's node
            shown["labels"] |= {"job": "", "owner": ""}
        return msgspec.convert(shown, Subject)

    def _reread(self) -> None:
        path = self._fleet.home.notify_file
        stamp = path.stat().st_mtime_ns if path.exists() else 0
        if stamp == self._stamp:
            return
        self._stamp = stamp
        try:
            self._config, self.config_error = load(path), ""
        except ConfigError as error:
            self.config_error = str(error)
            log.warning("%s; keeping the previous configuration", error)


def _with_exit(subject: Subject, how: str) -> Subject:
    """Add a rank's signal or exception; to the title too, which is all that a pager shows."""
    cause = how.partition(": ")[2]
    is_told = subject.labels["kind"] != RANK_DIED or cause[:_CAUSE_CHARS_MAX] in subject.title
    title = subject.title if is_told else f"{subject.title}: {cause[:_CAUSE_CHARS_MAX]}"
    return msgspec.structs.replace(subject, title=title, why=[*subject.why[:2], how, *subject.why[2:]])


def _is_fresh(incident: Incident, now_unix_s: float) -> bool:
    return incident.state == "open" or now_unix_s - incident.closed_unix_s < OWED_S
