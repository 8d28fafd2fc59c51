"""Which functions a client may have run on the controller's host, and the decorator that sends them there."""

import functools
import inspect
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, TypeVar, cast, get_args, get_type_hints

from gridctl.home import Home
from gridctl.model.security.team import OPERATOR, VIEWER

F = TypeVar("F", bound=Callable[..., Any])

QUERY_S = 120.0
#: For what goes through the whole journal or history.
SCAN_S = 3600.0


class Terms(NamedTuple):
    """Who may call a function from another machine, and for how long."""

    role: str = VIEWER
    deadline_s: float | None = QUERY_S  #: None: for as long as the client reads
    light: bool = False  #: needs little memory, so it does not wait for queries
    changes: bool = False  #: refused by a standby and by a read-only controller
    telemetry: bool = False  #: may read the spool, which only the leader has
    limited: bool = False  #: honours `Home.tenant`; else it is closed to people who are limited to a tenant

    @property
    def method(self) -> str:
        """The HTTP method. A client repeats only a GET at another controller."""
        return "POST" if self.changes else "GET"


#: "module.function" in this package. Nothing else can be called.
CALLS = {
    "checks.check_files": Terms(deadline_s=SCAN_S, limited=True),
    "config.policy": Terms(light=True, limited=True),
    "config.problems": Terms(light=True, limited=True),
    "controllers.members": Terms(light=True),
    "evidence.archive": Terms(OPERATOR, SCAN_S, light=True),
    "finops.record": Terms(limited=True),
    "goodput.ledger": Terms(deadline_s=SCAN_S, telemetry=True, limited=True),
    "journal.export": Terms(deadline_s=None, light=True),
    "journal.verify": Terms(deadline_s=SCAN_S),
    "notify.send_test": Terms(OPERATOR, SCAN_S, light=True, changes=True),
    "queries.actions": Terms(limited=True),
    "queries.ask": Terms(telemetry=True, limited=True),
    "queries.export": Terms(deadline_s=SCAN_S, telemetry=True, limited=True),
    "queries.questions": Terms(light=True, limited=True),
    "queries.schema": Terms(limited=True),
    "queries.select": Terms(telemetry=True, limited=True),
    "reports.incident_sources": Terms(telemetry=True, limited=True),
    "reports.review": Terms(telemetry=True, limited=True),
    "reports.skills": Terms(deadline_s=SCAN_S),
    "reports.write_recording": Terms(deadline_s=SCAN_S, telemetry=True, limited=True),
    "scorecard.classes": Terms(telemetry=True, limited=True),
    "settings.settings": Terms(light=True),
    "settings.validate": Terms(light=True),
    "signatures.public_key": Terms(light=True),
    "signatures.sign": Terms(OPERATOR, SCAN_S, changes=True),
    "signatures.verify": Terms(deadline_s=SCAN_S),
    "store.compact": Terms(OPERATOR, SCAN_S, changes=True),
    "store.due": Terms(light=True),
    "store.export": Terms(deadline_s=SCAN_S, telemetry=True),
    "store.retain": Terms(OPERATOR, SCAN_S, changes=True),
    "store.stats": Terms(light=True, telemetry=True),
}


def hosted(function: F) -> F:
    """Make `function(home, ...)` run on the controller's host if `home` has a context.

    Arguments and results travel as their annotations say; a generator's values arrive as they are yielded.
    The only path that it may take is `out`, a file to create, which ends up on the caller's machine.
    """
    name = f"{function.__module__.rpartition('.')[2]}.{function.__name__}"
    assert name in CALLS, f"add {name} to CALLS"

    @functools.wraps(function)
    def call(home: Home, *args: Any, **kwargs: Any) -> Any:
        if home.context is None:
            return function(home, *args, **kwargs)
        _, *arguments = inspect.signature(function).bind(home, *args, **kwargs).arguments.items()
        kind = get_type_hints(function)["return"]
        if inspect.isgeneratorfunction(function):
            return _values(home, name, dict(arguments), get_args(kind)[0])
        (value,) = _values(home, name, dict(arguments), kind)
        return value

    return cast(F, call)


def _values(home: Home, name: str, arguments: dict[str, Any], kind: Any) -> Iterator[Any]:
    from gridctl.client.api import Client
    from gridctl.client.hosted import call

    with Client(home) as client:
        yield from call(client.send, CALLS[name].method, name, arguments, kind)
