"""The site: its people, its layout and the checks of its set-up."""

import math
from operator import attrgetter
from typing import Any

from gridctl.client import routes
from gridctl.client.api import Client
from gridctl.model.cluster.topology import Latency, Place
from gridctl.model.display.notices import NotifyStatus, format_matchers
from gridctl.model.security.team import Approval, Member
from gridctl.tui.data.times import utc
from gridctl.tui.views.columns import several
from gridctl.tui.views.operations.base import DetailedList, column

_PEOPLE = ("silences", "receivers", "approvals", "team")
_SET_UP = ("doctor", "topology", "latency", "config", "controllers")
#: Worst first.
_CHECK_TONES = {"fail": "bad", "unknown": "blind", "warn": "warn", "ok": "good"}


def _figure(key: str, attribute: str, form: str) -> Any:
    return column(
        key, 9, attrgetter(attribute), text=lambda n: "?" if n is None else form.format(n), right=True
    )


class _NotifyList(DetailedList):
    command, neighbours = "gridctl notify status", _PEOPLE

    def fetch(self, client: Client) -> NotifyStatus:
        return client.request(routes.NOTIFY)

    def rows_of(self, answer: NotifyStatus) -> list[Any]:
        return list(getattr(answer, self.name))

    def warnings(self, answer: NotifyStatus) -> list[str]:
        late = [f"{n.receiver} is not yet notified of {n.thread}: {n.why}" for n in answer.late]
        return [*filter(None, (answer.error, answer.read_only and f"not sending: {answer.read_only}")), *late]


class SilencesView(_NotifyList):
    """Active silences."""

    name, kind, none = "silences", "silence", "Nothing is silenced. :silence node=gpu[01-04] adds a silence."
    key = attrgetter("id")
    shown = (
        column("id", 10),
        column("matches", 20, lambda s: format_matchers(s.match), share=1),
        column("until", 20, attrgetter("until_unix_s"), text=utc),
        column("who", 16),
        column("reason", 12, share=2),
    )


class ReceiversView(_NotifyList):
    """Who is notified."""

    name, kind, none = "receivers", "receiver", "Nobody is notified: add a receiver to notify.toml."
    key = attrgetter("name")
    shown = (
        column("name", 20),
        column("kind", 12),
        column("incidents", 20, attrgetter("threads"), text=several, share=1),
    )


class ApprovalsView(DetailedList):
    """Actions that wait for a second person."""

    name, command, kind, neighbours = "approvals", "gridctl approvals", "approval", _PEOPLE
    none = "Nothing waits for approval."
    key = attrgetter("id")
    shown = (
        column("id", 13),
        column("state", 9),
        column("who", 12),
        column("action", 20, attrgetter("request.text"), share=1),
        column("reason", 14, attrgetter("request.reason"), share=1),
        column("expires", 20, attrgetter("expires_unix_s"), text=utc),
    )

    def fetch(self, client: Client) -> list[Approval]:
        return client.request(routes.APPROVALS)


class TeamView(DetailedList):
    """The people who have a valid certificate."""

    name, command, neighbours = "team", "gridctl team list", _PEOPLE
    key = attrgetter("name")
    shown = (
        column("name", 20, share=1),
        column("role", 10),
        column("tenant", 16),
        column("until", 20, attrgetter("until_unix_s"), text=utc),
    )

    def fetch(self, client: Client) -> list[Member]:
        return client.request(routes.TEAM)


class ControllersView(DetailedList):
    """The leader and its standbys, as the database sees them."""

    name, command, neighbours = "controllers", "gridctl ha status", _SET_UP
    key = attrgetter("url")
    shown = (
        column("url", 28),
        column("role", 8, tone=lambda member: "good" if member.role in ("leader", "standby") else "bad"),
        _figure("seen", "seen_ago_s", "{:.0f} s ago"),
        _figure("journal", "journal_seq", "{:,}"),
        column("problem", 12, share=1),
    )

    def fetch(self, client: Client) -> list[Any]:
        from gridctl.control.hosted.controllers import members

        return members(client.home)


class ConfigView(DetailedList):
    """Each setting with its origin, the site's own first."""

    name, command, neighbours, refresh_s = "config", "gridctl config show", _SET_UP, math.inf
    key = staticmethod(lambda setting: f"{setting.file} {setting.key}")
    shown = (
        column("file", 7),
        column("key", 28, share=1),
        column("value", 16, lambda setting: str(setting.value), share=1),
        column("origin", 16, share=1),
    )

    def fetch(self, client: Client) -> list[Any]:
        from gridctl.control.hosted.settings import DEFAULT, KINDS, settings

        found = (setting for name in KINDS for setting in settings(client.home, name))
        return sorted(found, key=lambda setting: setting.origin == DEFAULT)


class TopologyView(DetailedList):
    """Where each node is."""

    name, command, kind, neighbours = "topology", "gridctl topology", "node", _SET_UP
    none = "No nodes yet: `gridctl enroll NAME` adds one."
    key = attrgetter("node")
    shown = (
        column("node", 14),
        column("rack", 8),
        column("nvlink", 9, attrgetter("nvlink_domain")),
        column("switch", 9),
        column("zone", 8, attrgetter("cooling_zone")),
        _figure("power", "power_w", "{:,.0f} W"),
        _figure("headroom", "headroom_w", "{:,.0f} W"),
        _figure("uplink", "uplink_share", "{:.0%}"),
        column("barred", 12, share=1),
    )

    def fetch(self, client: Client) -> list[Place]:
        return client.view("places", Place)


class LatencyView(DetailedList):
    """Round trips between neighbours, measured when it is opened."""

    name, command, neighbours, refresh_s = "latency", "gridctl latency", _SET_UP, math.inf
    none = "Fewer than two nodes respond."
    key = staticmethod(lambda link: f"{link.node} {link.peer}")
    shown = (
        column("node", 16),
        column("peer", 16),
        _figure("rtt", "rtt_us", "{:,.0f} us"),
        _figure("slo", "slo_us", "{:g} us"),
        column("met", 8, text={True: "met", False: "NOT MET", None: "unknown"}.get),
    )

    def fetch(self, client: Client) -> list[Latency]:
        return client.request(routes.LATENCY)


class DoctorView(DetailedList):
    """The checks of the set-up, worst first. They read the whole journal, so they are not repeated."""

    name, command, neighbours, refresh_s = "doctor", "gridctl doctor", _SET_UP, math.inf
    key = staticmethod(lambda check: f"{check.what} {check.text}")
    shown = (
        column("state", 8, tone=lambda c: _CHECK_TONES[c.state]),
        column("what", 18),
        column("text", 20, share=1),
    )

    def fetch(self, client: Client) -> list[Any]:
        from gridctl.control.doctor import checks

        return sorted(dict.fromkeys(checks(client.home)), key=lambda c: [*_CHECK_TONES].index(c.state))
