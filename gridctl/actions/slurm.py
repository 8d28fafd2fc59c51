"""Changes in Slurm, and the pool of spares that it holds. Without a gate, a call only checks."""

import math
from datetime import datetime
from typing import TYPE_CHECKING, Any

from gridagent.common import duration
from gridctl.actions.verb import DISRUPTIVE, FLEET, Param, Verb, whole
from gridctl.client import routes
from gridctl.model.cluster.slurm import SlurmRequest
from gridctl.model.plans import Gate

if TYPE_CHECKING:
    from gridctl.client.api import Client

NODE, JOB, RESERVATION, POOL_NODE = "Slurm node", "Slurm job", "reservation", "pool node"
START_FORMAT = "%Y-%m-%dT%H:%M%z"

#: Its result is what was done, and why slurmrestd was skipped, if it was.
SlurmVerb = Verb[tuple[str, str]]


def parse_minutes(text: str) -> int:
    """Return the length of a reservation. Raises `ValueError`."""
    if not 1 <= (minutes := math.ceil(duration.parse_s(text, "m") / 60)) <= 525_600:
        raise ValueError("a reservation lasts from a minute to a year")
    return minutes


def _start_unix_s(text: str) -> int:
    try:
        return int(datetime.strptime(text, START_FORMAT).timestamp())
    except ValueError:
        raise ValueError("expected a time such as 2027-01-09T02:00+01:00") from None


def _verb(
    verb: str, key: str, on: str, text: str, *params: Param, command: str = "", **more: Any
) -> SlurmVerb:
    def call(client: "Client", name: str, gate: Gate | None, **values: Any) -> tuple[str, str]:
        values.setdefault("target", "" if on == FLEET else name)
        return client.request(routes.SLURM_CHANGE, SlurmRequest(gate=gate, **values), verb=verb)

    return Verb(
        "unhold" if verb == "release" else verb,  # `:release` ends a quarantine
        key,
        on,
        text,
        DISRUPTIVE,
        command or f"slurm {verb} {{name}}",
        call,
        lambda _, answer: "; ".join(filter(None, answer)),
        params=params,
        preview=lambda client, name, _, **values: call(client, name, None, **values)[:1],
        **more,
    )


DRAIN = _verb("drain", "d", NODE, "start no new job on it")
RESUME = _verb("resume", "u", NODE, "lift gridctl's drain; a person's stays")
REBOOT = _verb("reboot", "b", NODE, "reboot it once its jobs end")
SHRINK = _verb("shrink", "k", NODE, "remove it from its running job; cannot be undone")
DOWN = _verb(
    "down",
    "w",
    NODE,
    "set it DOWN now",
    Param(
        "ends",
        "job that may be killed",
        "--end-job",
        required=False,
        parse=lambda text: [whole(1, 2**32)(text)],
    ),
)
RESERVE = _verb(
    "reserve",
    "v",
    NODE,
    "reserve for maintenance",
    Param("minutes", "for: 90 (minutes), 2h", "--minutes", parse=parse_minutes),
    Param("start_unix_s", "start, if not now", "--start", required=False, parse=_start_unix_s),
    together=True,
)
UNRESERVE = _verb("unreserve", "u", RESERVATION, "end a reservation that gridctl created")
SIGNAL = _verb(
    "signal",
    "s",
    JOB,
    "send a signal to all its tasks",
    Param("signal", "signal", choices=("USR1", "USR2", "HUP", "INT", "TERM", "CONT")),
)
HOLD = _verb(
    "hold",
    "H",
    FLEET,
    "fill the spare pool from Slurm's idle nodes",
    Param("count", "nodes in the pool", parse=whole(1, 100_000)),
    Param.flag("per_rack", "in each rack", "--per-rack"),
    Param("target", "only among these nodes", "--nodes", required=False),
    command="spares hold",
    views=("pool",),
    confirms=lambda _, texts: SlurmRequest(target=texts.get("target", "")).name,
)
RELEASE = _verb(
    "release",
    "r",
    POOL_NODE,
    "return it from the spare pool to Slurm",
    command="spares release {name}",
    together=True,
)

VERBS = (DRAIN, RESUME, REBOOT, SHRINK, DOWN, RESERVE, UNRESERVE, SIGNAL, HOLD, RELEASE)
BY_COMMAND = {verb.command.split()[1]: verb for verb in VERBS}
