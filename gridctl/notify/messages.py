"""Format notifications for each kind of receiver. Pure functions.

Incident texts come from logs, so control characters are removed and each format escapes its own markup.
"""

import hashlib
import unicodedata
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

import msgspec

from gridctl.model.health.findings import SEVERITIES
from gridctl.notify.schedule import STALLED, Notice, Subject

LINE_CHARS_MAX = 300
LINES_MAX = 20

_PAGERDUTY = {"info": "info", "warning": "warning", "critical": "error", "fatal": "critical"}
#: An alert that is not refreshed expires after this. A controller that is down cannot tell that one is over.
_ALERT_TTL_S = 86400.0
_ACKED = "acknowledged by "


class Message(msgspec.Struct, frozen=True, kw_only=True):
    """The rendered text of a notice."""

    notice: Notice
    severity: str
    subject: str  #: one line
    lines: list[str]
    subjects: list[Subject]
    acked_by: str = ""

    @property
    def text(self) -> str:
        return "\n".join(self.lines)


def one_line(text: str) -> str:
    """Sanitise untrusted text for one line: remove line breaks and terminal controls, and truncate it."""
    kept = "".join(" " if unicodedata.category(char).startswith(("C", "Z")) else char for char in text)
    return kept if len(kept) <= LINE_CHARS_MAX else kept[: LINE_CHARS_MAX - 1] + "…"


def render(notice: Notice, subjects: Sequence[Subject]) -> Message:
    """Render a notice. `subjects` are its incidents, starting with the thread's first."""
    severity = max(
        (subject.labels["severity"] for subject in subjects), key=SEVERITIES.index, default="warning"
    )
    acked_by = one_line(next((subject.acked_by for subject in subjects if subject.acked_by), ""))
    first = subjects[0]
    more = f" and {len(subjects) - 1} more" if len(subjects) > 1 else ""
    stalled = any(news.endswith(f" {STALLED}") for news in notice.news)
    what = {
        "acked": f"acknowledged by {acked_by}: ",
        "closed": "closed: ",
        "grown": "more incidents: ",
        "updated": "update: " + ("a job is now stalled: " if stalled else ""),
        "opened": f"unacknowledged, escalation level {notice.escalation}: " if notice.escalation else "",
    }[notice.event]
    lines = [line for subject in subjects[:LINES_MAX] for line in _incident_lines(subject)]
    if len(subjects) > LINES_MAX:
        lines.append(f"... and {len(subjects) - LINES_MAX} more")
    if notice.event in ("opened", "grown"):
        waiting = [subject.id for subject in subjects if not (subject.acked_by or subject.closed)] or [
            notice.thread
        ]
        lines.append(f"details: gridctl incident show {waiting[0]}")
        lines += [f"acknowledge: gridctl incident ack {name}" for name in waiting[:LINES_MAX]]
    elif notice.event == "updated":
        names = dict.fromkeys(news.partition(" ")[0] for news in notice.news[:LINES_MAX])
        lines += [f"details: gridctl incident show {name}" for name in names]
    return Message(
        notice=notice,
        severity=severity,
        subject=one_line(f"[{severity}] {what}{first.title}{more} ({first.id})"),
        lines=lines,
        subjects=list(subjects),
        acked_by=acked_by,
    )


def _incident_lines(incident: Subject) -> list[str]:
    where = [
        f"{name} {one_line(incident.labels[name])}"
        for name in ("node", "rack", "job", "owner")
        if incident.labels[name]
    ]
    about = [f"{incident.id} {one_line(incident.title)} [{incident.labels['severity']}]", *where]
    lines = [", ".join([*about, f"since {utc(incident.opened_unix_s)}"])]
    if incident.exit_unix_s and not incident.closed:
        lines.append(f"  STALLED: the job exits at {utc(incident.exit_unix_s)} unless it is recovered")
    if incident.fix and not incident.closed:
        lines.append(f"  recommended: {one_line(incident.fix)}")
    if incident.closed and incident.outcome:
        lines.append(f"  closed: {one_line(incident.outcome.removeprefix('incident closed: '))}")
    lines += [f"  {'at the time: ' if incident.closed else ''}{one_line(why)}" for why in incident.why[:3]]
    lines += [f"  {one_line(line)}" for news in list(incident.news.values())[:LINES_MAX] for line in news[:3]]
    return lines


def utc(t_unix_s: float) -> str:
    """Format a time in UTC, to the second."""
    return datetime.fromtimestamp(t_unix_s, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def pagerduty_events(message: Message, routing_key: str) -> list[dict[str, Any]]:
    """Return the bodies to post, in order.

    PagerDuty only logs a trigger whose key belongs to an acknowledged incident, and gridctl does not learn
    of acknowledgements made there. So each "grown" gets a new key. Two alerts of a thread stay open: the
    first, whose escalation must go on, and the latest.
    """
    notice, body = message.notice, pagerduty(message, routing_key)
    if notice.event == "grown" and notice.page > 1:
        replaced = _dedup(notice, notice.page - 1)
        return [{"routing_key": routing_key, "event_action": "resolve", "dedup_key": replaced}, body]
    if notice.event in ("acked", "closed") and notice.page:
        return [body | {"dedup_key": _dedup(notice)}, body]
    return [body]


def pagerduty(message: Message, routing_key: str) -> dict[str, Any]:
    """Return a body for Events API v2, about the thread's latest alert."""
    action = {"acked": "acknowledge", "closed": "resolve"}.get(message.notice.event, "trigger")
    body: dict[str, Any] = {
        "routing_key": routing_key,
        "event_action": action,
        "dedup_key": _dedup(message.notice, message.notice.page),
    }
    if action == "trigger":
        first = message.subjects[0]
        body["client"] = "gridctl"
        body["payload"] = {
            "summary": message.subject,
            "source": first.labels["node"] or first.labels["job"] or "fleet",
            "severity": _PAGERDUTY[message.severity],
            "timestamp": utc(first.opened_unix_s),
            "component": first.labels["job"],
            "group": first.labels["rack"],
            "class": first.labels["kind"],
            "custom_details": {
                "incidents": [subject.id for subject in message.subjects],
                "text": message.text,
            },
        }
    return body


def alerts(message: Message, now_unix_s: float) -> list[dict[str, Any]]:
    """Return a body for Alertmanager's /api/v2/alerts, with one alert per incident of the thread.

    Alertmanager keeps alerts only in memory, so they are resent periodically while they last.
    """
    closed = message.notice.event == "closed"
    return [
        {
            "labels": {**alert_labels(message.notice, subject), "severity": subject.labels["severity"]},
            "annotations": {
                "summary": one_line(subject.title),
                "description": "\n".join(_incident_lines(subject)),
                "acknowledged_by": one_line(subject.acked_by),
            },
            "startsAt": utc(subject.opened_unix_s),
            "endsAt": utc(now_unix_s if closed or subject.closed else now_unix_s + _ALERT_TTL_S),
        }
        for subject in message.subjects
    ]


class AlertmanagerEntry(msgspec.Struct, frozen=True, rename="camel"):
    """An alert or a silence, as returned by Alertmanager."""

    starts_at: str = ""
    labels: dict[str, str] = {}
    id: str = ""
    comment: str = ""
    matchers: list[dict[str, Any]] = []
    status: dict[str, Any] = {}


def superseded_alerts(
    posted: list[dict[str, Any]], existing: list[AlertmanagerEntry], now_unix_s: float
) -> list[dict[str, Any]]:
    """Return bodies that end the alerts superseded by `posted`: a new severity or kind makes a new alert."""
    labels = {(alert["labels"]["route"], alert["labels"]["incident"]): alert["labels"] for alert in posted}
    return [
        {"labels": alert.labels, "startsAt": alert.starts_at, "endsAt": utc(now_unix_s)}
        for alert in existing
        if labels.get((alert.labels.get("route"), alert.labels.get("incident")), alert.labels) != alert.labels
    ]


def stale_silences(message: Message, existing: list[AlertmanagerEntry]) -> list[str]:
    """Return the ids of gridctl's silences of incidents no longer acknowledged. Users' silences stay."""
    unacked = [subject.id for subject in message.subjects if not subject.acked_by]
    ours = (
        silence
        for silence in existing
        if silence.comment.startswith(_ACKED) and silence.status.get("state") == "active"
    )
    return [
        silence.id for silence in ours if any(matcher.get("value") in unacked for matcher in silence.matchers)
    ]


def alert_labels(notice: Notice, incident: Subject) -> dict[str, str]:
    """Return an alert's labels, except for its severity."""
    fixed = {
        name: one_line(incident.labels[name]) for name in ("incident", "kind", "node", "rack", "job", "owner")
    }
    fixed["tenant"] = incident.labels.get("tenant", "")
    return {"alertname": "gridctl_incident", "route": notice.route, **{k: v for k, v in fixed.items() if v}}


def alert_silence(message: Message, now_unix_s: float, until_unix_s: float) -> list[dict[str, Any]]:
    """Return bodies for Alertmanager's /api/v2/silences, to silence acknowledged incidents."""
    return [
        {
            "matchers": [
                {"name": name, "value": value, "isRegex": False, "isEqual": True}
                for name, value in alert_labels(message.notice, subject).items()
                if name in ("alertname", "incident")
            ],
            "startsAt": utc(now_unix_s),
            "endsAt": utc(until_unix_s),
            "createdBy": message.acked_by or "gridctl",
            "comment": f"{_ACKED}{message.acked_by}",
        }
        for subject in message.subjects
    ]


def slack(message: Message) -> dict[str, Any]:
    """Return a body for an incoming webhook of Slack or a compatible service (Mattermost, Rocket.Chat).

    Escaped so that a log line cannot mention anyone (Mattermost honours a bare @channel) or embed an image.
    """
    text = f"{message.subject}\n{message.text}".replace("@", "@\u200b").replace("](", "]\u200b(")
    return {"text": text.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")}


def webhook(message: Message) -> dict[str, Any]:
    """Return a body for a site's own webhook."""
    notice = message.notice
    return {
        "version": 1,
        "event": notice.event,
        "escalation": notice.escalation,
        "thread": notice.thread,
        "key": _dedup(notice),
        "message_id": _message_id(notice),
        "route": notice.route,
        "severity": message.severity,
        "subject": message.subject,
        "text": message.text,
        "acked_by": message.acked_by,
        "incidents": [
            {
                **subject.labels,
                "title": subject.title,
                "opened_unix_s": subject.opened_unix_s,
                "closed": subject.closed,
                "fix": subject.fix,
            }
            for subject in message.subjects
        ],
    }


def mail_ids(notice: Notice) -> tuple[str, str]:
    """Return the Message-IDs of this mail and of its thread; mail clients group mails by the latter."""
    thread_id = hashlib.sha256(f"{notice.route} {notice.thread} {notice.receiver}".encode()).hexdigest()[:32]
    return f"<{_message_id(notice)}@gridctl>", f"<{thread_id}@gridctl>"


def _message_id(notice: Notice) -> str:
    # With the page, because mail servers drop a second mail with the same ID, such as one about a reopening.
    derived = hashlib.sha256(" ".join((*notice.key, str(notice.page))).encode()).hexdigest()
    return (notice.message_id or derived)[:32]


def _dedup(notice: Notice, page: int = 0) -> str:
    return f"gridctl/{notice.route}/{notice.thread}" + (f"/{page}" if page else "")
