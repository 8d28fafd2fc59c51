"""How often a job takes checkpoints, and where they go."""

import math
import random
import re
from collections.abc import Sequence
from shlex import quote
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from gridagent.common import duration
from gridagent.wire import Schedule
from gridctl.actions.planning import of_job, planned
from gridctl.actions.verb import READ_ONLY, Param, Verb, optional, whole
from gridctl.errors import Refused, UsageError
from gridctl.model.fleet import Job
from gridctl.model.plans import Gate, Request
from gridctl.model.runbooks import CHECKPOINT_NOW

if TYPE_CHECKING:
    from gridctl.assess.cadence import Advice, Conditions
    from gridctl.client.api import Client


def parse_interval(text: str) -> dict[str, float]:
    """Return the fields of `Schedule` for a number of steps or a duration. Raises `ValueError`."""
    if re.fullmatch("[0-9]{1,12}", text):
        return {"every_steps": int(text), "every_s": 0.0}
    return {"every_steps": 0, "every_s": float(duration.parse_s(text, ""))}


def parse_code(text: str) -> dict[str, int]:
    """Return the fields of `Schedule` for K+M fragments. Raises `ValueError`."""
    if not (found := re.fullmatch(r"([1-9][0-9]?)\+([1-9][0-9]?)", text)):
        raise ValueError(f"invalid --code {text!a}; expected K+M, for example 4+2")
    return {"data": int(found[1]), "parity": int(found[2])}


def _schedule(job: Job) -> Schedule:
    return job.checkpointing.schedule if job.checkpointing else Schedule()


def _start(
    client: "Client",
    job: str,
    gate: Gate,
    every: dict[str, float] | None = None,
    code: dict[str, int] | None = None,
    **tiers: int,
) -> Request:
    schedule = replace(_schedule(client.get("job", job, Job)), **(every or {}), **(code or {}), **tiers)
    if not (schedule.every_steps or schedule.every_s):
        raise UsageError("--every is required and must be above 0; or use `gridctl checkpoint stop`")
    if code and not schedule.erasure_each:
        raise UsageError("--code requires --erasure-each")
    return Request(runbook="checkpoint", job=job, schedule=schedule, who=gate.who)


def _measured_conditions(client: "Client", job: Job) -> dict[str, Any]:
    """Return `Conditions` fields from the fleet's history, the job's last checkpoint and the site policy."""
    from gridctl.assess.costs import priors
    from gridctl.assess.outlook import NodeRisk
    from gridctl.control.hosted import config

    policy, names = config.policy(client.home), {rank.node for rank in job.ranks}
    forecasts = [risk.forecast for risk in client.view("risk", NodeRisk) if risk.node in names]
    low, high = (sum(forecast.p_24h_range[end] for forecast in forecasts) for end in (0, 1))
    known = {
        "mtti_s": 86400 / sum(forecast.hazard.cumulative(24) for forecast in forecasts),
        "spread": high / low,
        "restart_s": 3600 * (policy.recovery_h or priors().recovery.hours),
        "gpus": sum(len(rank.gpus) or 1 for rank in job.ranks),
        "usd_per_gpu_h": policy.price_usd_per_gpu_h,
    }
    if saved := [saving for rank in job.ranks if (saving := rank.protection.saving) and saving.step >= 0]:
        known |= {
            "stall_s": max(saving.stall_s for saving in saved),
            "write_s": max(saving.write_s for saving in saved),
        }
    return known


def _advise(
    client: "Client | None",
    job: str,
    _: Gate,
    mtti: float | None = None,
    stall: float | None = None,
    restart: float | None = None,
    price: float | None = None,
) -> "tuple[Conditions, Sequence[Advice]]":
    from gridctl.assess.cadence import Conditions, advise

    known, now_s = {}, 0.0
    if client:
        live = client.get("job", job, Job)
        known, schedule = _measured_conditions(client, live), _schedule(live)
        now_s = schedule.every_s or schedule.every_steps * live.ranks[0].step_s_median
    given = {"mtti_s": mtti, "stall_s": stall, "restart_s": restart, "spread": 1.0 if mtti else None}
    given["usd_per_gpu_h"] = price
    known |= {name: value for name, value in given.items() if value is not None}
    if "stall_s" not in known:
        raise Refused("not-now", f"{job} has no measured checkpoint stall yet; pass --stall")
    try:
        conditions = Conditions(**known)
    except ValueError as error:
        raise UsageError(str(error)) from None
    return conditions, advise(conditions, now_s, random.Random(0).random)


def best_interval_s(found: "Sequence[Advice]") -> int:
    """Return the interval that the simulation recommends."""
    return next(math.ceil(advice.interval_s) for advice in found if advice.by == "monte-carlo")


def _advised(job: str, answer: "tuple[Conditions, Sequence[Advice]]") -> str:
    conditions, found = answer
    lines = [
        f"{job}: an interruption every {conditions.mtti_s / 3600:,.1f} h;"
        f" a checkpoint stalls it for {conditions.stall_s:.3g} s"
    ]
    lines += [f"{a.by:<12} every {a.interval_s:>9,.1f} s  loses {a.lost_share:>8.3%}" for a in found]
    return "\n".join([*lines, f"To follow the simulation: :cadence {quote(job)} {best_interval_s(found)}s"])


def _seconds(text: str) -> float:
    return float(duration.parse_s(text, ""))


START = planned(
    "cadence",
    "c",
    "job",
    "start or change its checkpoints",
    "checkpoint start {name}",
    _start,
    Param("every", "every: 500 (steps), 5m", "--every", parse=parse_interval),
    optional("memory_each", "each Nth to memory", whole()),
    optional("erasure_each", "each Nth as fragments", whole()),
    optional("object_each", "each Nth to the store", whole()),
    optional("code", "fragments, K+M", parse_code),
    optional("keep", "keep per tier", whole(1)),
)
STOP = planned(
    "unschedule", "C", "job", "take no more checkpoints", "checkpoint stop {name}", of_job("checkpoint")
)
NOW = planned("save", "k", "job", "write a checkpoint now", "checkpoint now {name}", of_job(CHECKPOINT_NOW))
ADVISE = Verb(
    "advise",
    "v",
    "job",
    "recommend a checkpoint interval",
    READ_ONLY,
    "checkpoint advise {name}",
    _advise,
    _advised,
    params=(
        optional("stall", "stall per checkpoint", _seconds),
        optional("mtti", "time between faults", _seconds),
        optional("restart", "time to restart", _seconds),
    ),
)

VERBS = (START, STOP, NOW, ADVISE)
