"""Check whether a session's steps can run as attempts, on this rank and on all."""

import logging
import os
import time

import torch.distributed as dist

from gridagent.train.collectives.tally import Tally, named, poll_interval_s
from gridagent.train.common.job_store import job_store
from gridagent.train.errors import SessionError
from gridagent.train.rank.inventory import RankState, StateError
from gridagent.train.rank.runtime import Runtime

_log = logging.getLogger("gridagent.train")
#: How long to wait for the other ranks at the first attempt before logging a warning.
_WARN_AFTER_S = 20.0
_VOTES, _VERDICT = "gridagent/attempt", "gridagent/attempt/verdict"


def all_eligible(runtime: Runtime, eligible: bool) -> bool:
    """Return whether all ranks can run attempts, given whether this rank is `eligible`.

    The ranks must agree, because a rank that went to a meeting alone would wait forever. They agree through
    the store: a collective would be matched with an unrelated one on a rank whose script does not call
    `attempt`.

    Raises `SessionError` if a rank does not arrive within the group's timeout.
    """
    if not runtime.is_live:  # it need not wait, but a rank on another node may have a higher level
        job_store().set(_VERDICT, "0")
        return False
    timeout_s = getattr(dist.group.WORLD, "timeout", dist.default_pg_timeout).total_seconds()
    return vote(job_store(), runtime.rank, runtime.world_size, eligible, timeout_s)


def vote(store: dist.Store, rank: int, ranks: int, eligible: bool, timeout_s: float) -> bool:
    """Return whether all `ranks` are eligible. The last to vote counts the votes for all."""
    tally = Tally(store, _VOTES)
    # A store that outlives torchrun's restarts has counted some ranks before.
    if tally.add(rank, int(eligible)) >= ranks:
        votes = list(map(tally.answers().get, range(ranks)))
        if None not in votes:
            store.set(_VERDICT, str(int(all(votes))))
    begun_s = time.monotonic()
    warn_s = _WARN_AFTER_S
    while not store.check([_VERDICT]):
        if (waited_s := time.monotonic() - begun_s) > min(warn_s, timeout_s):
            missing = set(range(ranks)) - tally.answers().keys()
            if not missing:  # the last rank has just voted
                return all(map(tally.answers().get, range(ranks)))
            verb = "have" if len(missing) > 1 else "has"
            late = f"after {waited_s:.0f} s {named(missing)} {verb} not reached session.attempt()"
            if waited_s > timeout_s:
                raise SessionError(f"{late}: it must enclose the step on every rank")
            warn_s = timeout_s
            _log.warning("%s: is it slow, or does the script not call it on every rank?", late)
        time.sleep(poll_interval_s(ranks))
    return store.get(_VERDICT) == b"1"


def ineligible_reason(runtime: Runtime) -> str:
    """Return why the ranks of this session cannot wait for a recovery; "" if they can."""
    if not runtime.is_live:
        return f"the job runs at the level {runtime.level}"
    if not runtime.has_agent:
        return "there is no agent on this node"
    if os.environ.get("GRIDAGENT_RECOVERY") == "0":
        return "GRIDAGENT_RECOVERY is 0"
    if runtime.world_size < 2:
        return "there is only one rank"
    if sharded := _cannot_reset(runtime.state):
        return f"{sharded} is sharded by the FSDP2 of a torch before 2.13"
    if hidden := wrapper_optimizer(runtime.state):
        return f"{hidden} is a wrapper around another optimizer: register the inner one"
    try:
        runtime.state.inventory(loaders=False)
    except StateError as error:
        return str(error)
    return ""


def wrapper_optimizer(state: RankState) -> str:
    """Return the name of an optimizer that skipped `Optimizer.__init__` and so has no step hooks, or ""."""
    return next(
        (
            name
            for name, optimizer in state.optimizers.items()
            if not hasattr(optimizer, "_optimizer_step_pre_hooks")
        ),
        "",
    )


def _cannot_reset(state: RankState) -> str:
    """Return the name of a sharded module that cannot be reset after an aborted step, or ""."""
    for name, module in state.modules.items():
        for child in module.modules():
            if hasattr(child, "_get_fsdp_state") and not hasattr(child, "reset_iter_state"):
                return name
    return ""
