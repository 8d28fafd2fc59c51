"""Decide which notices are due. A pure function of the incidents and of what was already sent.

A *thread* is the incidents of one group of a route, reported together from the first one's opening until the
last one is closed. Its id is that of the first incident, and identifies it to receivers. The events are:

    opened     to the route's receivers, and to each escalation level after its delay, counted from the first
               notification, or from the first attempt if no delivery succeeds
    grown      more incidents have joined the group
    updated    an incident has had a consequence, such as a job's death; no new alert, and sent even if acked
    acked      all its incidents are acknowledged, so receivers can stop alerting
    closed     all its incidents are closed

An incident that gridctl handles itself has a thread on `Route.for_notices`, and another if it comes to page.
"""

from collections.abc import Iterator, Mapping
from math import inf

import msgspec

from gridctl.model.display.notices import Silence
from gridctl.model.records import Audit, IncidentRecord, Note, NoticeRecord, RecordData
from gridctl.notify.config import NOTICES, Config, Labels, Route, matches

#: The event of a morning digest. It has no incidents; its `thread` ends in the Unix time of its period's end.
DIGEST = "digest"
#: The WHAT of the news that an incident's job has stalled.
STALLED = "stalled"


class Subject(msgspec.Struct, frozen=True, kw_only=True):
    """The fields of an incident that notices use."""

    labels: Labels
    title: str
    why: list[str] = []
    opened_unix_s: float
    acked_by: str = ""
    closed: bool = False
    outcome: str = ""  #: why it was closed
    fix: str = ""  #: its recommended action
    exit_unix_s: float = 0.0  #: when its stalled job exits; 0: it is not stalled, or that is unknown
    news: dict[str, list[str]] = {}  #: "INCIDENT[ WHAT]" of a consequence -> its lines; each is sent once

    @property
    def id(self) -> str:
        return self.labels["incident"]


class Notice(msgspec.Struct, frozen=True, kw_only=True):
    """One message to one receiver."""

    thread: str
    route: str
    receiver: str
    event: str  #: opened, grown, updated, acked, closed; digest
    incidents: list[str]
    escalation: int = 0  #: for "opened": the level, from 1; 0 is the first notification
    #: How many "grown" the receiver has been sent, including this one. Each is a new alert to PagerDuty.
    page: int = 0
    news: list[str] = []  #: the ids of the `Subject.news` that it reports
    message_id: str = ""  #: set for sending; only a repeat has the same

    @property
    def key(self) -> tuple[str, str, str, str, str]:
        """Return the deduplication key; each key is sent once."""
        about = "" if self.event in ("acked", "closed") else " ".join(self.incidents)
        about = " ".join(self.news) if self.event == "updated" else about
        return (self.route, self.thread, self.receiver, self.event, about)


class Thread(msgspec.Struct, kw_only=True):
    """What has been sent about one thread."""

    id: str
    route: str
    incidents: list[str]
    told: dict[str, set[str]] = {}  #: receiver -> the incidents reported to it
    news: dict[str, set[str]] = {}  #: receiver -> the news reported to it
    acked: set[str] = set()  #: receivers that were sent "acked"
    closed: set[str] = set()  #: receivers that were sent "closed"
    pages: dict[str, int] = {}  #: receiver -> the `page` of its latest "opened" or "grown"
    opened_unix_s: float = 0.0  #: when the first receiver was notified
    grown_unix_s: float = 0.0  #: when the latest "opened" or "grown" was sent


class NoticeHistory:
    """The notification history, built from the journal's `notice` and silence records."""

    def __init__(self) -> None:
        self.threads: dict[tuple[str, str], Thread] = {}  #: open threads, by (route, thread)
        self.known: set[tuple[str, str]] = set()  #: (route, incident) pairs in an open thread
        self.undelivered: dict[str, float] = {}  #: undelivered incident -> time of the first failed attempt
        self.silences: dict[str, Silence] = {}
        self.begun: dict[tuple[str, ...], Notice] = {}  #: by key: those that may or may not have arrived
        self.paged: dict[str, set[str]] = {}  #: incident -> all who were ever told, notices aside
        self.noticed: dict[str, set[str]] = {}  #: incident -> all who were ever told that it is handled
        self.digests: dict[tuple[str, str], float] = {}  #: (route, receiver) -> the end of its last period

    def take(self, record: RecordData, t_unix_s: float) -> None:
        """Apply one journal record; unrelated kinds are ignored."""
        match record:
            case Note(sending=dict() as sending):
                notice = msgspec.convert(sending, Notice)
                self.begun[notice.key] = notice
            case NoticeRecord():
                self.take_attempt(msgspec.convert(record.stored(), Notice), record.state, t_unix_s)
            case IncidentRecord(state="closed", incident=str(name)):
                self.undelivered.pop(name, None)
            case Audit(what="silence", id=str(name)):
                self.silences[name] = msgspec.convert(record.stored(), Silence)
            case Audit(what="unsilence", id=str(name)):
                self.silences.pop(name, None)

    def take_attempt(self, notice: Notice, state: str | None, t_unix_s: float) -> None:
        """Note that a notice was sent, has failed, or was given up."""
        self.begun.pop(notice.key, None)
        if state in ("sent", "given-up"):
            self._sent(notice, t_unix_s)
        elif state == "failed" and notice.event == "opened" and not notice.route.endswith(NOTICES):
            for name in notice.incidents:
                self.undelivered.setdefault(name, t_unix_s)

    def _sent(self, notice: Notice, t_unix_s: float) -> None:
        if notice.event == DIGEST:
            self.digests[notice.route, notice.receiver] = float(notice.thread.rpartition("-")[2])
            return
        key = (notice.route, notice.thread)
        thread = self.threads.get(key)
        if thread is None:
            if notice.event == "closed":
                return
            thread = self.threads[key] = Thread(
                id=notice.thread,
                route=notice.route,
                incidents=[],
                opened_unix_s=t_unix_s,
                grown_unix_s=t_unix_s,
            )
        self.known.update((notice.route, name) for name in notice.incidents)
        for name in notice.incidents:
            if notice.route.endswith(NOTICES):
                self.noticed.setdefault(name, set()).add(notice.receiver)
            else:
                self.paged.setdefault(name, set()).add(notice.receiver)
                self.undelivered.pop(name, None)
        thread.incidents += [name for name in notice.incidents if name not in thread.incidents]
        thread.news.setdefault(notice.receiver, set()).update(notice.news)
        if notice.event in ("opened", "grown"):
            thread.told.setdefault(notice.receiver, set()).update(notice.incidents)
            thread.acked.discard(notice.receiver)
            thread.pages[notice.receiver] = notice.page
            thread.grown_unix_s = max(thread.grown_unix_s, t_unix_s)
        elif notice.event == "acked":
            thread.acked.add(notice.receiver)
        elif notice.event == "closed":
            thread.closed.add(notice.receiver)
            if thread.closed >= thread.told.keys():
                del self.threads[key]
                self.known -= {(notice.route, name) for name in thread.incidents}

    def silenced(self, labels: Labels, now_unix_s: float) -> bool:
        return any(
            now_unix_s < silence.until_unix_s and matches(silence.match, labels)
            for silence in self.silences.values()
        )


def due(
    now_unix_s: float, subjects: Mapping[str, Subject], config: Config, history: NoticeHistory
) -> list[Notice]:
    """Return the notices to send now, oldest thread first.

    `subjects` is by id, and must include all open incidents and all those in `history`.
    A notice that was begun goes first and unchanged, so that its receiver can tell a repeat.
    """
    begun = [notice for notice in history.begun.values() if subjects.keys() & notice.incidents]
    busy = {(notice.route, notice.receiver, name) for notice in begun for name in notice.incidents}
    return begun + [
        _with_news(notice, subjects)
        for notice in _due(now_unix_s, subjects, config, history)
        if not any((notice.route, notice.receiver, name) in busy for name in notice.incidents)
    ]


def _with_news(notice: Notice, subjects: Mapping[str, Subject]) -> Notice:
    if notice.event in ("acked", "closed"):  # PagerDuty shows no text of these
        return notice
    news = [item for name in notice.incidents if name in subjects for item in subjects[name].news]
    return msgspec.structs.replace(notice, news=news)


def _due(
    now_unix_s: float, subjects: Mapping[str, Subject], config: Config, history: NoticeHistory
) -> Iterator[Notice]:
    routes = {one.name: one for route in config.route for one in (route.for_notices(), route)}
    new = _new_groups(now_unix_s, subjects, config, history)
    for (route_name, _), thread in list(history.threads.items()):
        members = [subjects[name] for name in thread.incidents if name in subjects]
        route = routes.get(route_name)
        open_members = [member for member in members if not member.closed]
        # The thread is over, or its route was removed: such a route only closes the threads it opened.
        if not open_members or route is None:
            if members and not open_members:  # incidents lost from a damaged journal may still be open
                yield from _closing_notices(thread)
            continue
        heard = (member for member in open_members if not history.silenced(member.labels, now_unix_s))
        news = {item for member in heard for item in member.news}
        for receiver in sorted(thread.told):
            if news - thread.news.get(receiver, set()):
                yield _notice(thread, receiver, "updated", thread.incidents)
        joined = new.pop(route.group(open_members[0].labels), [])
        yield from _ongoing_notices(now_unix_s, route, thread, open_members, joined, history)
    for joined in sorted(new.values(), key=lambda group: group[0].opened_unix_s):
        route = config.route_for(joined[0].labels)
        assert route is not None, "every incident in a new group has a route"
        # The time is the node's: one whose clock is far ahead must not hold back its page.
        if abs(now_unix_s - joined[0].opened_unix_s) >= route.wait_s:
            names = [subject.id for subject in joined]
            since_unix_s = min(history.undelivered.get(name, inf) for name in names)
            thread = Thread(id=names[0], route=route.name, incidents=names)
            for receiver in route.receivers:
                yield _notice(thread, receiver, "opened", names)
            yield from _escalation_notices(now_unix_s - since_unix_s, route, thread, names)


def _new_groups(
    now_unix_s: float, subjects: Mapping[str, Subject], config: Config, history: NoticeHistory
) -> dict[tuple[str, ...], list[Subject]]:
    """Return the incidents not yet reported on their route, by group, oldest first.

    An incident whose severity has risen may match a new route, whose receivers are then notified.
    """
    found: dict[tuple[str, ...], list[Subject]] = {}
    for subject in sorted(subjects.values(), key=lambda subject: (subject.opened_unix_s, subject.id)):
        if subject.closed or subject.acked_by:
            continue
        route = config.route_for(subject.labels)
        if route is None or (route.name, subject.id) in history.known:
            continue
        if history.silenced(subject.labels, now_unix_s):
            continue
        found.setdefault(route.group(subject.labels), []).append(subject)
    return found


def _ongoing_notices(
    now_unix_s: float,
    route: Route,
    thread: Thread,
    members: list[Subject],
    joined: list[Subject],
    history: NoticeHistory,
) -> Iterator[Notice]:
    unacked = [member for member in [*members, *joined] if not member.acked_by]
    if not unacked:
        for receiver in sorted(thread.told.keys() - thread.acked):
            yield _notice(thread, receiver, "acked", thread.incidents)
        return
    if all(history.silenced(member.labels, now_unix_s) for member in unacked):
        return
    names = [*thread.incidents, *(subject.id for subject in joined)]
    for receiver in route.receivers:
        if receiver not in thread.told:
            yield _notice(thread, receiver, "opened", names)
    if now_unix_s >= thread.grown_unix_s + route.again_s:
        for receiver in sorted(thread.told):
            if set(names) - thread.told[receiver] or receiver in thread.acked:  # new, or open again
                yield _notice(thread, receiver, "grown", names)
    # An incident that joined after the others were acknowledged gets its own escalation delay.
    joined_unix_s = min(-inf if member.id == thread.id else member.opened_unix_s for member in unacked)
    yield from _escalation_notices(
        now_unix_s - max(thread.opened_unix_s, joined_unix_s), route, thread, names
    )


def _escalation_notices(waited_s: float, route: Route, thread: Thread, names: list[str]) -> Iterator[Notice]:
    for level, step in enumerate(route.escalate, 1):
        for receiver in step.receivers if waited_s >= step.after_s else ():
            if receiver not in thread.told:
                yield _notice(thread, receiver, "opened", names, level)


def _closing_notices(thread: Thread) -> Iterator[Notice]:
    for receiver in sorted(thread.told.keys() - thread.closed):
        yield _notice(thread, receiver, "closed", thread.incidents)


def _notice(thread: Thread, receiver: str, event: str, incidents: list[str], escalation: int = 0) -> Notice:
    return Notice(
        thread=thread.id,
        route=thread.route,
        receiver=receiver,
        event=event,
        incidents=list(incidents),
        escalation=escalation,
        page=thread.pages.get(receiver, 0) + (event == "grown"),
    )
