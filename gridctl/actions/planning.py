"""Actions that begin with a plan: swaps, resets, recoveries, standbys, snapshots and reduced load."""

import re
from collections.abc import Callable
from shlex import quote
from typing import TYPE_CHECKING

from gridagent.wire import Cadence
from gridctl.actions.nodes import unknown_node
from gridctl.actions.verb import READ_ONLY, Param, Verb, optional, whole
from gridctl.model.display.live import FleetPicture
from gridctl.model.plans import Gate, Request
from gridctl.model.runbooks import GROW, PROVE, ROLLBACK
from gridctl.model.runs import ENDS

if TYPE_CHECKING:
    from gridctl.client.api import Client


def planned(
    name: str,
    key: str,
    on: str,
    text: str,
    command: str,
    call: Callable[..., Request],
    *params: Param,
    unless: Callable[[FleetPicture, str], str] | None = None,
) -> Verb[Request]:
    """Return an action whose `call` builds the request for a plan."""
    unless = unless or (unknown_node if on == "node" else lambda _, __: "")
    return Verb(
        name,
        key,
        on,
        f"{text}; plan only",
        READ_ONLY,
        command,
        call,
        unless=unless,
        params=params,
        plans=True,
    )


def of_job(runbook: str) -> Callable[..., Request]:
    """Return a `call` whose subject is a job, and whose values are fields of `Request`."""
    return lambda _, name, gate, **values: Request(runbook=runbook, job=name, who=gate.who, **values)


def step_list(text: str) -> list[int]:
    """Parse "31", "31,40" or "none". Raises `ValueError`."""
    if text.strip() == "none":
        return []
    try:
        return sorted({whole(0, 10**12)(word.strip()) for word in text.split(",")})
    except ValueError:
        raise ValueError('expected steps such as 31 or 31,40, or "none"') from None


_BEFORE = Param(
    "before_step", "go back to before this step", "--before", required=False, parse=whole(0, 10**12)
)
_SKIP = Param("skips", "skip these steps", "--skip", required=False, parse=step_list)


def _of_node(runbook: str) -> Callable[..., Request]:
    return lambda _, name, gate, **values: Request(runbook=runbook, node=name, who=gate.who, **values)


def _replicate(
    _: "Client", job: str, gate: Gate, every: int, disk_every: int = 0, remote_every: int = 0, keep: int = 4
) -> Request:
    return Request(
        runbook="replicate", job=job, who=gate.who, cadence=Cadence(every, disk_every, remote_every, keep)
    )


def _swappable(picture: FleetPicture, name: str) -> str:
    row = picture.nodes.get(name)
    if row is None:
        return unknown_node(picture, name)
    if busy := next((run for run in picture.runs if run.node == name and run.state not in ENDS), None):
        return f"run {busy.id} on {name} is {busy.state}: open it in the runs view"
    stall = next((stall for stall in picture.stalls if stall.node == name), None)
    if stall and (row.state == "unreachable" or not row.ranks):
        return f"{stall.job} is stalled: gridctl fix {quote(stall.job)}"
    if row.state == "unreachable":
        command = f"fix {name}" if row.incident else f"swap plan {name} --assume-dead"
        return f"{name} is unreachable, not necessarily failed: gridctl {command}"
    return "" if row.ranks else f"no known ranks on {name}"


def _gpu(text: str) -> list[str]:
    return [f"gpu:{whole(0, 1023)(text.removeprefix('gpu:'))}"]


def _gpu_number(text: str) -> str:
    return quote(text.removeprefix("gpu:"))


def _speed(text: str) -> float:
    if not (re.fullmatch(r"[0-9]*\.?[0-9]+", text) and 0.01 <= float(text) <= 1):
        raise ValueError("expected a number from 0.01 to 1")
    return float(text)


_TO = optional("to", "spare's node")
_JOB = optional("job", "job, if it has several")
_RANK = Param("rank", "rank", parse=whole())
_FROM = Param(
    "source",
    "state from",
    "--from",
    choices=("standby", "slot", "memory", "disk", "remote"),
    required=False,
)
_SHRINK = Param.flag("shrink", "use no spare", "--shrink")
_DEAD = Param.flag("assume_dead", "assume that it is dead", "--assume-dead")
_ONE_GPU = Param("devices", "only this GPU", "--gpu", required=False, parse=_gpu, spell=_gpu_number)
_RESET = Param(
    "devices",
    "GPU number, or reboot",
    parse=lambda text: [] if text == "reboot" else _gpu(text),
    spell=lambda text: "--reboot" if text == "reboot" else f"--gpu {_gpu_number(text)}",
)

SWAP = planned(
    "swap",
    "s",
    "node",
    "move its ranks to a warm spare",
    "swap plan {name}",
    _of_node("hot-swap"),
    _TO,
    _JOB,
    unless=_swappable,
)
RESET = planned(
    "reset", "r", "node", "reset a GPU or reboot the node", "reset plan {name}", _of_node("reset"), _RESET
)
FENCE = planned(
    "fence",
    "h",
    "node",
    "stop a hung job from waiting for this node",
    "recover fence {name}",
    _of_node("fence"),
    _JOB,
    optional("rank", "only this rank", whole()),
)
REPLACE = planned(
    "replace",
    "d",
    "node",
    "move its dead ranks elsewhere",
    "recover node {name}",
    _of_node("recover-node"),
    _TO,
    _JOB,
    _FROM,
    _SHRINK,
    _DEAD,
)
EVACUATE = planned(
    "evacuate",
    "g",
    "node",
    "move the ranks of one GPU",
    "recover device {name}",
    _of_node("evacuate-device"),
    Param("devices", "GPU number", parse=_gpu, spell=_gpu_number),
    _TO,
    _JOB,
)
CAP = planned(
    "cap",
    "p",
    "node",
    "lower its GPUs' power limit",
    "degrade power {name}",
    _of_node("power-cap"),
    Param("limit_w", "watts per GPU", "--watts", parse=whole(1, 100_000)),
    _ONE_GPU,
)
UNCAP = planned(
    "uncap",
    "P",
    "node",
    "restore its GPUs' power limit",
    "degrade power {name} --restore",
    CAP.call,
    _ONE_GPU,
)
RECOVER = planned(
    "recover",
    "r",
    "job",
    "replace its dead ranks with new processes",
    "recover rank {name}",
    of_job("recover-rank"),
    _TO,
    _FROM,
    _SHRINK,
)
RESTART = planned(
    "restart",
    "x",
    "job",
    "start all its ranks again from a checkpoint",
    "recover restart {name}",
    of_job("restart"),
    Param("node", "without this node", "--without", required=False),
    _TO,
    Param.flag("at_once", "do not wait for its next checkpoint", "--now"),
    _BEFORE,
    _SKIP,
)
REGROW = planned(
    "grow",
    "w",
    "job",
    "give its absent ranks to spares",
    "grow {name}",
    of_job(GROW),
    optional("rank", "only this rank", whole()),
    _TO,
)
REWIND = planned(
    "rewind",
    "b",
    "job",
    "roll back to a snapshot",
    "recover rollback {name}",
    of_job(ROLLBACK),
    optional("step", "step, if not the newest", whole(0, 10**12)),
    _FROM,
    _TO,
    _BEFORE,
    _SKIP,
)
PROOF = planned(
    "prove",
    "p",
    "job",
    "have a spare repeat a rank's steps",
    "prove {name}",
    lambda _, name, gate, node="", **values: Request(
        runbook=PROVE, job=name, who=gate.who, node=node, tests_node=bool(node), **values
    ),
    optional("node", "test this node's GPU"),
    optional("rank", "rank, if not the first", whole()),
    _TO,
)
STANDBY = planned(
    "standby",
    "s",
    "job",
    "give a rank a hot standby",
    "standby add {name}",
    of_job("standby-add"),
    _RANK,
    _TO,
)
DROP = planned(
    "drop", "S", "job", "drop a rank's hot standby", "standby drop {name}", of_job("standby-drop"), _RANK
)
REPLICATE = planned(
    "replicate",
    "n",
    "job",
    "start, change or stop its snapshots",
    "snapshot {name}",
    _replicate,
    Param("every", "every N steps; 0 stops", "--every", parse=whole()),
    optional("disk_every", "to disk every N steps", whole()),
    optional("remote_every", "remote every N steps", whole()),
    optional("keep", "keep", whole(2)),
)
DEGRADE = planned(
    "degrade",
    "d",
    "job",
    "move micro-batches off a slow rank",
    "degrade shares {name}",
    of_job("shares"),
    Param("rank", "slow rank", "--rank", parse=whole()),
    optional("speed", "its speed, 0.01 to 1", _speed),
)
EVEN = planned(
    "even",
    "D",
    "job",
    "share the micro-batches evenly again",
    "degrade shares {name} --restore",
    DEGRADE.call,
)

VERBS = (
    SWAP,
    RESET,
    FENCE,
    REPLACE,
    EVACUATE,
    CAP,
    UNCAP,
    RECOVER,
    RESTART,
    REGROW,
    REWIND,
    PROOF,
    STANDBY,
    DROP,
    REPLICATE,
    DEGRADE,
    EVEN,
)
