"""Silence notifications, and test their receivers."""

import re
import time
from datetime import datetime
from shlex import quote
from typing import TYPE_CHECKING

from gridagent.common import duration
from gridctl.actions.verb import FLEET, REVERSIBLE, Param, Verb
from gridctl.client import routes
from gridctl.errors import UsageError
from gridctl.model.cluster import hostlist, name_patterns
from gridctl.model.display.notices import Silence, SilenceRequest, format_matchers
from gridctl.model.fleet import Job, Node, join_names
from gridctl.model.plans import Gate

if TYPE_CHECKING:
    from gridctl.client.api import Client


def parse_matchers(words: list[str]) -> dict[str, str]:
    """Parse LABEL=PATTERN words. Raises `UsageError`."""
    match: dict[str, str] = {}
    name = ""
    for word in words:
        if "=" not in word and match.get(name, "").endswith(","):  # the shell has split `node=n1, n2`
            word = f"{name}={word}"
        name, equals, pattern = word.partition("=")
        if not (name and equals and pattern):
            raise UsageError(f"{word!r} is not LABEL=PATTERN")
        match[name] = f"{match.get(name, '')} {pattern}".strip()
    if nodes := match.get("node"):
        # Wildcards and classes of letters are not a hostlist's business.
        ranges = [word for word in name_patterns.split(nodes) if re.search(r"\[[0-9]", word)]
        try:
            hostlist.count(",".join(re.sub(r"[*?]|\[[^0-9\]][^\]]*\]", "x", word) for word in ranges))
        except ValueError as error:
            raise UsageError(str(error)) from None
    return match


def parse_end_unix_s(text: str) -> float:
    """Parse an end time, or a duration from now. Raises `UsageError`."""
    try:
        return datetime.fromisoformat(text).timestamp()
    except (ValueError, OverflowError, OSError):
        pass
    try:
        return time.time() + float(duration.parse_s(text, ""))
    except ValueError as error:
        raise UsageError(f"{error}; or give an end time such as 2026-12-24T18:00") from None


def unmatched(client: "Client", match: dict[str, str]) -> list[str]:
    """Warn of patterns that name no node, rack or job. They are allowed: one may be about to join."""
    known: dict[str, set[str]] = {}
    if match.keys() & {"node", "rack"}:
        nodes = client.view("nodes", Node)
        known["node"] = {node.name for node in nodes}
        known["rack"] = {node.rack for node in nodes} | {node.status.rack for node in nodes if node.status}
    if "job" in match:
        known["job"] = {job.name for job in client.view("jobs", Job)}
    warnings = []
    for label, names in known.items():
        patterns = name_patterns.split(match.get(label, ""))
        if idle := [p for p in patterns if not any(name_patterns.matches(p, name) for name in names)]:
            warnings.append(f"WARNING: no {label} of the fleet matches {join_names(idle)} now")
    return warnings


def _preview(client: "Client", _: str, __: Gate, match: dict[str, str], until: float) -> list[str]:
    return unmatched(client, match)


def _silence(client: "Client", _: str, gate: Gate, match: dict[str, str], until: float) -> Silence:
    return client.request(
        routes.SILENCE, SilenceRequest(match=match, until_unix_s=until, who=gate.who, reason=gate.reason)
    )


def _silenced(_: str, found: Silence) -> str:
    return f"{found.id}: notifications for {format_matchers(found.match)} are silenced"


def _test(client: "Client", receiver: str, _: Gate) -> list[dict[str, str]]:
    from gridctl.control.hosted.notify import send_test

    return send_test(client.home, receiver)


def _unquoted(text: str) -> list[str]:
    """Split matchers, which people also quote as they would for a shell."""
    return re.sub("['\"]", "", text).split()


_MATCH = Param(
    "match",
    "LABEL=PATTERN ...",
    parse=lambda text: parse_matchers(_unquoted(text)),
    spell=lambda text: " ".join(map(quote, _unquoted(text))),
)

SILENCE = Verb(
    "silence",
    "z",
    FLEET,
    "page nobody for a node, rack, job, incident, kind, ...",
    REVERSIBLE,
    "notify silence",
    _silence,
    _silenced,
    params=(_MATCH, Param("until", "for: 30m, 4h, or an end", "--for", "1h", parse=parse_end_unix_s)),
    views=("silences", "receivers"),
    preview=_preview,
    about=lambda _, texts: texts.get("match", "notifications"),
)
UNSILENCE: Verb[Silence] = Verb(
    "unsilence",
    "u",
    "silence",
    "end this silence now",
    REVERSIBLE,
    "notify unsilence {name}",
    lambda client, name, gate: client.request(routes.UNSILENCE, gate, name),
    lambda _, found: f"{found.id}: notifications for {format_matchers(found.match)} resumed",
)
TEST = Verb(
    "page",
    "t",
    "receiver",
    "send it a test incident, then close that",
    REVERSIBLE,
    "notify test {name}",
    _test,
    lambda _, answers: "\n".join(f"{answer['receiver']}: {answer['answer']}" for answer in answers),
    reason_label="",
)

VERBS = (SILENCE, UNSILENCE, TEST)
