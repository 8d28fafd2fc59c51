"""Load `notify.toml`: who is notified of what, and how."""

import re
from collections import Counter
from pathlib import Path
from typing import Annotated, Literal

import msgspec

from gridagent.common.toml_file import did_you_mean
from gridagent.common.toml_hints import OR_COMMAS, OR_LIST, usable
from gridctl.common import toml_file
from gridctl.config.files import PLACES
from gridctl.model.cluster import name_patterns
from gridctl.model.health.findings import SEVERITIES

#: The labels that routes, groups and silences may use.
LABELS = ("incident", "kind", "severity", "node", "rack", "job", "owner", "tenant")
#: A label of the incidents that gridctl handles itself, and the end of the name of their notices' route.
HANDLED, NOTICES = "handled", "/handled"

Kind = Literal["alertmanager", "pagerduty", "slack", "webhook", "mail"]
Labels = dict[str, str]

_Words = Annotated[list[str], OR_COMMAS]
_Patterns = Annotated[str, OR_LIST]
_DAY_S = 86_400
_REFERENCE = re.compile(r"(env|file):.+")


def allowed_schemes(kind: Kind) -> tuple[str, ...]:
    """Return the URL schemes allowed for a kind of receiver."""
    return ("smtp://", "smtps://") if kind == "mail" else ("http://", "https://")


class Receiver(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A `[[receiver]]`. `url` and `secret` may be "env:NAME" or "file:PATH", to be stored only there."""

    name: str  #: by which routes refer to it
    kind: Kind  #: the kind of service
    url: str  #: Alertmanager: its root; mail: smtp://HOST:PORT (STARTTLS where offered) or smtps://
    secret: str = ""  #: PagerDuty's routing key, a bearer token, a webhook signing key or a mail password
    user: str = ""  #: mail: the login name
    sender: str = ""  #: mail: From
    to: _Words = []  #: mail: the recipients
    ca: str = ""  #: file of a private CA that signed the receiver's certificate

    def __post_init__(self) -> None:
        schemes = allowed_schemes(self.kind)
        if not _REFERENCE.fullmatch(self.url) and not self.url.startswith(schemes):
            raise ValueError(
                f"receiver {self.name}: url must begin with {' or '.join(schemes)}, env: or file:"
            )
        if self.kind == "mail" and not (self.sender and self.to):
            raise ValueError(f"receiver {self.name}: mail needs sender and to")
        if self.kind == "pagerduty" and not self.secret:
            raise ValueError(f"receiver {self.name}: pagerduty needs its routing key as secret")


class Level(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A `[[route.escalate]]`: who is notified if nobody has acknowledged within `after_s`."""

    #: how long to wait for an acknowledgement
    after_s: Annotated[float, msgspec.Meta(gt=0), usable(0, 30 * _DAY_S)]
    receivers: _Words  #: names of receivers


class Route(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A `[[route]]`. An incident takes the first route that matches."""

    name: str  #: the route's name
    receivers: _Words = []  #: names of receivers; empty: nobody is notified of matching incidents
    severity_min: str = "warning"  #: the lowest that matches: info, warning, critical or fatal
    match: dict[str, _Patterns] = {}  #: label -> names, hostlists and patterns (* and ?)
    #: Incidents that agree in these labels are reported together.
    group_by: _Words = msgspec.field(default_factory=lambda: ["incident"])
    #: How long to wait for more incidents of the group.
    wait_s: Annotated[float, msgspec.Meta(ge=0), usable(0, _DAY_S)] = 0.0
    #: The minimum time between two notifications about a growing group.
    again_s: Annotated[float, msgspec.Meta(ge=0), usable(0, 365 * _DAY_S)] = 300.0
    escalate: list[Level] = []

    def __post_init__(self) -> None:
        for key, labels in (("match", self.match), ("group_by", self.group_by)):
            if unknown := sorted(set(labels) - set(LABELS)):
                advice = did_you_mean(unknown[0], LABELS) or f"; valid: {', '.join(LABELS)}"
                raise ValueError(f"route {self.name}: unknown label {unknown[0][:60]} in {key}{advice}")
        if self.severity_min not in SEVERITIES:
            raise ValueError(f"route {self.name}: severity_min must be one of {', '.join(SEVERITIES)}")
        if empty := sorted(name for name, patterns in self.match.items() if not patterns.split()):
            raise ValueError(f"route {self.name}: empty match for {', '.join(empty)} never matches")
        if not self.group_by:
            raise ValueError(f"route {self.name}: group_by must name a label")

    def accepts(self, labels: Labels) -> bool:
        """Return whether an incident with these labels matches the route."""
        severe_enough = SEVERITIES.index(labels["severity"]) >= SEVERITIES.index(self.severity_min)
        return severe_enough and matches(self.match, labels)

    def is_for(self, tenant: str) -> bool:
        """Return whether the route is a tenant's, whose receivers must learn nothing of other tenants."""
        return bool(tenant) and "tenant" in self.match and name_patterns.matches(self.match["tenant"], tenant)

    def for_notices(self) -> "Route":
        """Return the route for what gridctl handles itself.

        Under its own name, so that a later page is a new alert to every receiver, and ends no other.
        """
        return msgspec.structs.replace(self, name=self.name + NOTICES, escalate=[])

    def group(self, labels: Labels) -> tuple[str, ...]:
        """Return the key shared by incidents that are reported together."""
        return (self.name, *(labels.get(name, "") for name in self.group_by))


class Owner(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An `[[owner]]`: the owner of jobs whose names match `job`. The first match wins."""

    job: _Patterns  #: names or patterns
    owner: str  #: their value of the label `owner`


class Config(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """notify.toml"""

    receiver: list[Receiver] = []
    route: list[Route] = []
    owner: list[Owner] = []

    def __post_init__(self) -> None:
        names = [receiver.name for receiver in self.receiver]
        for what, found in (("receiver", names), ("route", [route.name for route in self.route])):
            if twice := sorted(name for name, count in Counter(found).items() if count > 1):
                raise ValueError(f"{what} {', '.join(twice)} is defined more than once")
        for route in self.route:
            receivers = [*route.receivers, *(name for level in route.escalate for name in level.receivers)]
            if unknown := sorted(set(receivers) - set(names)):
                advice = did_you_mean(unknown[0], names) or f"; defined: {', '.join(names) or 'none'}"
                raise ValueError(f"route {route.name}: unknown receiver {', '.join(unknown)}{advice}")

    def route_for(self, labels: Labels) -> Route | None:
        """Return an incident's route, or None if nobody is notified."""
        route = next((route for route in self.route if route.accepts(labels)), None)
        return route.for_notices() if route and HANDLED in labels else route

    def limit_of(self, labels: Labels) -> str:
        """Return the tenant to which an incident's receivers are limited; "" if they are the site's."""
        tenant = labels.get("tenant", "")
        return tenant if tenant and (route := self.route_for(labels)) and route.is_for(tenant) else ""

    def owner_of(self, job: str) -> str:
        """Return a job's owner, or "" if none is configured."""
        owners = (entry.owner for entry in self.owner if job and name_patterns.matches(entry.job, job))
        return next(owners, "")

    def find_receiver(self, name: str) -> Receiver | None:
        return next((receiver for receiver in self.receiver if receiver.name == name), None)


def matches(patterns: dict[str, str], labels: Labels) -> bool:
    """Return whether each label in `patterns` matches one of its patterns."""
    return all(name_patterns.matches(choices, labels.get(name, "")) for name, choices in patterns.items())


def load(path: Path) -> Config:
    """Load the configuration; without the file nobody is notified. Raises `ConfigError`."""
    try:
        return toml_file.checked(toml_file.document(path), Config, PLACES)[0]
    except FileNotFoundError:
        return Config()
