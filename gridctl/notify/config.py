"""Load `notify.toml`: who is notified of what, and how."""

import re
from fnmatch import fnmatchcase
from math import inf
from pathlib import Path
from typing import Literal

import msgspec

from gridctl import toml_file
from gridctl.model.findings import SEVERITIES

#: The labels that routes, groups and silences may use.
LABELS = ("incident", "kind", "severity", "node", "rack", "job", "owner")

Kind = Literal["alertmanager", "pagerduty", "slack", "webhook", "mail"]
Labels = dict[str, str]

_REFERENCE = re.compile(r"(env|file):.+")


def allowed_schemes(kind: Kind) -> tuple[str, ...]:
    """Return the URL schemes allowed for a kind of receiver."""
    return ("smtp://", "smtps://") if kind == "mail" else ("http://", "https://")


class Receiver(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A `[[receiver]]`. `url` and `secret` may be "env:NAME" or "file:PATH", to be stored only there."""

    name: str
    kind: Kind
    url: str  #: Alertmanager: its root; mail: smtp://HOST:PORT (STARTTLS where offered) or smtps://
    secret: str = ""  #: PagerDuty's routing key, a bearer token, a webhook signing key or a mail password
    user: str = ""  #: mail: the login name
    sender: str = ""  #: mail: From
    to: list[str] = []  #: mail: the recipients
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

    after_s: float
    receivers: list[str]

    def __post_init__(self) -> None:
        if not 0 < self.after_s < inf:
            raise ValueError("escalate: after_s must be a finite number greater than 0")


class Route(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A `[[route]]`. An incident takes the first route that matches."""

    name: str
    receivers: list[str] = []  #: empty: nobody is notified of matching incidents
    severity_min: str = "warning"
    match: dict[str, str] = {}  #: label -> patterns (* and ?), separated by spaces
    #: Incidents that agree in these labels are reported together.
    group_by: list[str] = msgspec.field(default_factory=lambda: ["incident"])
    wait_s: float = 0.0  #: how long to wait for more incidents of the group
    again_s: float = 300.0  #: the minimum time between two notifications about a growing group
    escalate: list[Level] = []

    def __post_init__(self) -> None:
        if unknown := {*self.match, *self.group_by} - set(LABELS):
            raise ValueError(
                f"route {self.name}: unknown label {', '.join(sorted(unknown))}; valid: {', '.join(LABELS)}"
            )
        if self.severity_min not in SEVERITIES:
            raise ValueError(f"route {self.name}: severity_min must be one of {', '.join(SEVERITIES)}")
        if empty := sorted(name for name, patterns in self.match.items() if not patterns.split()):
            raise ValueError(f"route {self.name}: empty match for {', '.join(empty)} never matches")
        if not (self.group_by and 0 <= self.wait_s < inf and 0 <= self.again_s < inf):
            raise ValueError(
                f"route {self.name}: group_by must name a label; wait_s and again_s must be finite and >= 0"
            )

    def accepts(self, labels: Labels) -> bool:
        """Return whether an incident with these labels matches the route."""
        severe_enough = SEVERITIES.index(labels["severity"]) >= SEVERITIES.index(self.severity_min)
        return severe_enough and matches(self.match, labels)

    def group(self, labels: Labels) -> tuple[str, ...]:
        """Return the key shared by incidents that are reported together."""
        return (self.name, *(labels[name] for name in self.group_by))


class Owner(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An `[[owner]]`: the owner of jobs whose names match `job`. The first match wins."""

    job: str
    owner: str


class Config(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """notify.toml"""

    receiver: list[Receiver] = []
    route: list[Route] = []
    owner: list[Owner] = []

    def __post_init__(self) -> None:
        names = [receiver.name for receiver in self.receiver]
        for what, found in (("receiver", names), ("route", [route.name for route in self.route])):
            if twice := sorted({name for name in found if found.count(name) > 1}):
                raise ValueError(f"{what} {', '.join(twice)} is defined more than once")
        for route in self.route:
            receivers = [*route.receivers, *(name for level in route.escalate for name in level.receivers)]
            if unknown := sorted(set(receivers) - set(names)):
                raise ValueError(f"route {route.name}: unknown receiver {', '.join(unknown)}")

    def route_for(self, labels: Labels) -> Route | None:
        """Return an incident's route, or None if nobody is notified."""
        return next((route for route in self.route if route.accepts(labels)), None)

    def owner_of(self, job: str) -> str:
        """Return a job's owner, or "" if none is configured."""
        return next((entry.owner for entry in self.owner if job and fnmatchcase(job, entry.job)), "")

    def find_receiver(self, name: str) -> Receiver | None:
        return next((receiver for receiver in self.receiver if receiver.name == name), None)


def matches(patterns: dict[str, str], labels: Labels) -> bool:
    """Return whether each label in `patterns` matches one of its patterns."""
    return all(
        any(fnmatchcase(labels[name], pattern) for pattern in choices.split())
        for name, choices in patterns.items()
    )


def load(path: Path) -> Config:
    """Load the configuration; without the file nobody is notified. Raises `ConfigError`."""
    try:
        return toml_file.load(path, Config)
    except FileNotFoundError:
        return Config()
