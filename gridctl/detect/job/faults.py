"""Find out why a job makes no progress, from what its runners and sessions report. Pure."""

from collections import defaultdict
from collections.abc import Iterator
from typing import TYPE_CHECKING

from msgspec.structs import replace

from gridagent.wire import RankExit
from gridagent.wire.rulings import Evidence, Ground
from gridagent.wire.runner import Failure
from gridctl.detect.job.death_report import describe
from gridctl.detect.job.lost_nodes import MISSED_S, SILENT_S, lost, lost_without_trace
from gridctl.detect.job.observation import JobObservation
from gridctl.detect.job.silence import Silence
from gridctl.model.fleet import ACTIVE_STATES, GIVEN_UP, Rank, join_names
from gridctl.model.policy import Hangs
from gridctl.model.recovery.ladder import NOT_RESTORED, Fault, RecoveryMethod
from gridctl.model.recovery.launches import Runner

if TYPE_CHECKING:
    from gridctl.diagnose.job.live import Cause

#: A profiler or `kill -STOP; kill -CONT` is done by then.
STOPPED_S = 8.0
#: A rank that has only lost a peer waits this long for the peer's own report; so does a pod that is ended.
SETTLE_S = 3.0
#: Any other rank's failure causes these too.
_CONSEQUENCES = ("connection", "network")
_GROUNDS = {"stopped": Ground.STOPPED, "device": Ground.HARDWARE}


def find(observed: JobObservation, hangs: Hangs, *, early: bool = False) -> Fault | None:
    """Return the first cause; None if all is well, or it is too early to say (see `is_stalled`).

    With `early`, that may be a hang whose restart is not due yet.
    """
    launch, job = observed.launch, observed.job
    if (launch and not launch.id) or (job and job.quorum) or is_ending(observed):
        return None
    if launch and any(report.needs_person for report in launch.reports):  # its launcher ends it
        return None
    causes = (
        lost(observed),
        lost_without_trace(observed),
        _failed(observed),
        _stopped(observed),
        _consequences(observed),
        _not_restored(observed),
        _hung(observed, hangs, early=early),
    )
    if (found := next((fault for cause in causes for fault in cause), None)) is None:
        return None
    if found.evidence is None:
        found = replace(found, evidence=Evidence(_GROUNDS.get(found.kind, Ground.EXIT), found.text))
    if job and observed.ranks:
        found = replace(found, epoch=job.epoch, step=job.step, steps_done=_steps_done(observed))
    if launch is None:
        return found
    return replace(
        found,
        launch=launch.id,
        attempt=launch.attempt,
        level=launch.allowed_level,
        ran_s=max(0.0, found.since_unix_s - launch.started_unix_s),
        step=max(found.step, launch.framework_step or -1),
        steps_done=max(found.steps_done, launch.framework_step),
        checkpoint_unix_s=launch.checkpoint_unix_s,
        new_checkpoint_unix_s=launch.new_checkpoint_unix_s,
    )


def _steps_done(observed: JobObservation) -> int:
    stepped = (rank for rank in observed.ranks if rank.t_step_unix_s and not rank.protection.resuming)
    return max((rank.step + 1 for rank in stepped), default=0)


def may_go_on_live(observed: JobObservation) -> bool:
    """Return whether the job's surviving ranks can wait for a dead one's replacement."""
    job = observed.job
    return bool(
        job and job.attempts and not job.sessionless and any(r.state in ACTIVE_STATES for r in job.ranks)
    )


def methods(
    fault: Fault, observed: JobObservation, *, is_fenced: bool = False, may_be_live: bool = True
) -> list[RecoveryMethod]:
    """Return the methods of the ladder that fit this fault, best first."""
    can_be_live = may_be_live and may_go_on_live(observed) and fault.kind != "hang"
    is_waited_for = fault.kind == "stopped" or (
        fault.kind == "lost"
        and bool(observed.job and observed.job.state != "standing")
        and not (observed.is_stalled and is_fenced)
    )
    applies = {
        RecoveryMethod.FENCE: is_waited_for,
        RecoveryMethod.SHRINK: any(rank.protection.shrinks for rank in observed.ranks),
        RecoveryMethod.SMALLER: bool(observed.launch and observed.launch.sizes),
    }
    return [
        method
        for method in RecoveryMethod
        if applies.get(method, True) and (can_be_live or not method.is_live)
    ]


def is_ending(observed: JobObservation) -> bool:
    """Return whether a launcher has told a rank to end, and it is not known yet whether the job goes on."""
    return any(
        runner.of.state == "cancelled"
        and runner.node.reachable
        and (not runner.of.gone or _age_s(observed, runner, runner.of.changed_unix_s) < SILENT_S)
        for runner in observed.holders.values()
    )


def was_told_to_end(observed: JobObservation, job: str) -> bool:
    """Return whether a launcher has told a runner to end. Once all have exited, the job has no launch."""
    statuses = (node.status for node in observed.nodes.values() if node.status)
    return any(one.job == job and one.state == "cancelled" for status in statuses for one in status.runners)


def is_cancelled(observed: JobObservation) -> bool:
    """Return whether somebody has ended the job, and not merely a pod of it or a node's operating system."""
    if observed.launch is None or is_ending(observed):
        return False
    own = [r for r in observed.launch.runners if r.node.reachable and not r.of.borrowed]
    cancelled = [runner for runner in own if runner.of.state == "cancelled"]
    # A launcher also ends its other tasks when one has been killed.
    broken = {r.node.name for r in own if r.of.gone and r.of.state not in ("cancelled", "finished")}
    of_job = [r for r in cancelled if not r.may_be_ended_alone]
    by_person = [r for r in of_job if r.of.rank >= 0 and r.node.name not in broken]
    return bool(by_person or (cancelled and not any(runner.answers for runner in own)))


def only_node_without_storage(observed: JobObservation) -> str:
    """Return the node on which the job's folders have failed their test, if they have passed it elsewhere."""
    failed = [(runner.node.name, runner.of.failure) for runner in observed.holders.values()]
    broken = {node for node, how in failed if how and how.storage}
    working = {node for node, how in failed if how and how.status > 0 and not how.storage}
    return broken.pop() if len(broken) == 1 and working - broken else ""


def _age_s(observed: JobObservation, runner: Runner, t_unix_s: float) -> float:
    return observed.now_unix_s - runner.local(t_unix_s)


def lost_nodes(observed: JobObservation) -> list[str]:
    """Return the job's nodes that have been silent for too long to be waited for."""
    return [fault.node for fault in lost(observed)]


def _waits_for_node(observed: JobObservation) -> bool:
    holders = observed.holders.values()
    # A runner that has exited misses its peer for ever, and one that has finished may ask one that has gone.
    asking = (r for r in holders if not r.of.gone and r.of.state != "finished")
    is_missing = any(r.of.missing for r in asking) or not all(r.node.reachable for r in holders)
    return is_missing or any(rank.state == "unknown" for rank in observed.ranks)


def _failures(observed: JobObservation) -> list[Fault]:
    found = [
        _of_runner(observed, rank, runner)
        for rank, runner in observed.holders.items()
        if runner.node.reachable
    ]
    if observed.is_stalled:
        dead = (
            rank for rank in observed.ranks if rank.state in GIVEN_UP and rank.rank not in observed.holders
        )
        found += [_of_session(observed, rank) for rank in dead]
    failures = sorted(filter(None, found), key=lambda fault: fault.since_unix_s)
    nodes: dict[tuple[str, str, str], set[str]] = defaultdict(set)
    for one in failures:
        nodes[one.kind, one.rule, one.signature].add(one.node)
    has_error = (one.rule or one.signature for one in failures)
    return [
        replace(one, is_shared=bool(is_error) and len(nodes[one.kind, one.rule, one.signature]) > 1)
        for one, is_error in zip(failures, has_error, strict=True)
    ]


def _of_runner(observed: JobObservation, rank: int, runner: Runner) -> Fault | None:
    status, name = runner.of, runner.node.name
    # A live recovery shows in the rank's new session a moment before it does in the new runner.
    is_replaced = status.process and any(
        one.rank == rank and one.state in ACTIVE_STATES and one.session != status.process
        for one in observed.ranks
    )
    if is_replaced:
        return None
    about = Fault(
        kind="signal", text="", since_unix_s=runner.local(status.changed_unix_s), node=name, rank=rank
    )
    if status.state == "failed" and (how := status.failure):
        cause = _cause_of(how)
        text = f"rank {rank} on {name}: {how.text}" + (f" (at {how.where})" if how.where else "")
        if how.storage:
            text += f"; {how.storage}"
        text += "".join(f": {ended.detail}" for ended in _requeued(runner, rank)[-1:])
        signature = _signature(cause, f"{how.text.partition(':')[0]} at {how.where}")
        return replace(
            about, kind=cause.kind, text=text, status=how.status, signature=signature, rule=cause.rule
        )
    if status.gone and status.state != "finished":
        # Neither an eviction nor the death of our own process is the script's doing.
        what = "was told to end" if status.state == "cancelled" else "has exited"
        text = f"rank {rank} on {name}: its runner {what}"
        return replace(about, kind="interrupted", text=text, since_unix_s=observed.now_unix_s)
    return None


def _cause_of(how: Failure) -> "Cause":
    from gridctl.diagnose.job.live import Cause, cause_of  # 40 ms to import, and most jobs do not fail

    cause = cause_of(tuple(how.lines or [how.text]))
    # Without a traceback, the last line may be anything.
    has_raised = bool(how.lines) and how.kind not in ("status", "signal")
    if not (has_raised or (cause.rule and cause.kind not in ("exception", *_CONSEQUENCES))):
        cause = Cause(how.kind)
    is_unexplained = cause.kind in ("exception", "status", "signal")
    return Cause("storage") if how.storage and is_unexplained else cause


def _signature(cause: "Cause", raised: str) -> str:
    if cause.may_be_script:
        return cause.rule or raised
    return raised if cause.kind == "exception" else ""


def _requeued(runner: Runner, rank: int) -> list[RankExit]:
    """Return the exit in which the rank has just given its own reason, such as a deadlock."""
    return [
        ended
        for ended in (runner.node.status.exits if runner.node.status else ())
        if (ended.job, ended.rank, ended.how) == (runner.of.job, rank, "requeued") and ended.detail
        if abs(ended.t_unix_s - runner.of.changed_unix_s) < SILENT_S
    ]


def _of_session(observed: JobObservation, rank: Rank) -> Fault:
    status = observed.nodes[rank.node].status
    exits: list[RankExit] = [e for e in (status.exits if status else ()) if e.session == rank.session]
    text = f"rank {rank.rank} on {rank.node}: {describe(exits[-1]) if exits else 'its process has exited'}"
    detail = exits[-1].detail if exits and exits[-1].how == "failed" else ""
    cause = _cause_of(Failure("exception" if detail else "signal", detail, 1, 0.0, lines=[detail]))
    return Fault(
        kind=cause.kind,
        text=f"{text}: {detail}" if detail else text,
        since_unix_s=exits[-1].t_unix_s - observed.nodes[rank.node].skew_s if exits else observed.now_unix_s,
        node=rank.node,
        rank=rank.rank,
        signature=_signature(cause, detail.partition(":")[0]),
        rule=cause.rule,
    )


def _failed(observed: JobObservation) -> Iterator[Fault]:
    """A rank may fail in any way when its peer's node is lost, so the script is not blamed too early."""
    for fault in _failures(observed):
        is_early = _waits_for_node(observed) and observed.now_unix_s - fault.since_unix_s < MISSED_S
        if fault.kind not in _CONSEQUENCES and not is_early:
            yield fault


def _stopped(observed: JobObservation) -> Iterator[Fault]:
    since = {r.rank: (r.node, r.stopped_unix_s) for r in observed.ranks if r.state == "training"}
    for rank, runner in observed.holders.items():
        runs = runner.is_running and not runner.of.suspended
        since[rank] = runner.node.name, runner.of.activity.stopped_unix_s if runs else 0.0
    stopped = {rank: found for rank, found in since.items() if found[1]}
    if len(stopped) == len(since) > 1 and not observed.is_stalled:  # somebody has paused the whole job
        return
    for rank, (name, t_unix_s) in sorted(stopped.items()):
        node = observed.nodes[name]
        if node.status and node.status.now_unix_s - t_unix_s > STOPPED_S:
            text = f"rank {rank} on {name} is stopped by a signal"
            yield Fault(kind="stopped", text=text, since_unix_s=t_unix_s - node.skew_s, node=name, rank=rank)


def _consequences(observed: JobObservation) -> Iterator[Fault]:
    """Yield what is left if no cause turns up."""
    wait_s = MISSED_S if _waits_for_node(observed) else SETTLE_S
    if any(r.stopped_unix_s for r in observed.ranks) or any(
        r.of.activity.stopped_unix_s for r in observed.holders.values() if r.of.state == "running"
    ):
        wait_s = max(wait_s, STOPPED_S + SETTLE_S)
    finished = [rank for rank, runner in observed.holders.items() if runner.of.state == "finished"]
    # A closed connection says least: any other error of these may be why its peer has exited.
    for found in sorted(_failures(observed), key=lambda one: one.rule == "job.connection-lost"):
        if observed.now_unix_s - found.since_unix_s <= wait_s:
            continue
        if finished:  # so the network is not why the others have lost it
            early = f"rank {join_names(map(str, finished))} had exited with status 0"
            found = replace(found, kind="connection", text=f"{found.text}; {early}")
        yield found
    for runner in _runners_that_must_start(observed):
        is_left = runner.answers and runner.of.state == "stopped"
        if is_left and _age_s(observed, runner, runner.of.changed_unix_s) > SETTLE_S:
            since_unix_s = runner.local(runner.of.changed_unix_s)
            yield Fault(kind="interrupted", text="a restart did not finish", since_unix_s=since_unix_s)
    if observed.ranks and all(rank.state == "standing" for rank in observed.ranks):
        since_unix_s = observed.stepped_unix_s
        if observed.now_unix_s - since_unix_s > SETTLE_S:
            yield Fault(kind="connection", text="the ranks have lost a connection", since_unix_s=since_unix_s)


def _runners_that_must_start(observed: JobObservation) -> list[Runner]:
    """A spare's runner learns of its rank only from the order to start, which it may have missed."""
    if (launch := observed.launch) is None:
        return []
    started = [runner.of for runner in launch.holders.values() if runner.of.attempt == launch.attempt]
    has_trained = any(one.activity.trained_unix_s > one.started_unix_s for one in started)
    lacks_rank = len(started) < launch.world_size and not has_trained
    return launch.runners if lacks_rank else list(observed.holders.values())


def _not_restored(observed: JobObservation) -> Iterator[Fault]:
    """After a restart or a launch, nobody else would notice that the ranks wait for a checkpoint in vain."""
    for runner in observed.holders.values():
        why = observed.failed_restores.get(runner.of.process)
        is_unwatched = runner.of.attempt or runner.is_of_gridctl_launch
        if why is not None and is_unwatched and runner.of.state == "running":
            since_unix_s = runner.local(runner.of.started_unix_s)
            yield Fault(
                kind=NOT_RESTORED, text=f"its checkpoint does not load: {why}", since_unix_s=since_unix_s
            )
    if observed.is_half_restored:
        since_unix_s = max(runner.local(runner.of.started_unix_s) for runner in observed.holders.values())
        yield Fault(kind="interrupted", text="a restore did not finish", since_unix_s=since_unix_s)


def _hung(observed: JobObservation, hangs: Hangs, *, early: bool) -> Iterator[Fault]:
    # A job that resumes waits for gridctl, and gives up by itself.
    if observed.job and observed.job.state == "resuming":
        return
    if hang := _silence(observed).hang(hangs, early=early):
        yield hang


def is_alive(observed: JobObservation, hangs: Hangs) -> bool:
    """Return whether the job's runners see signs of life; False if it has none, or they cannot tell."""
    return _silence(observed).is_alive(hangs)


def _silence(observed: JobObservation) -> Silence:
    launch = observed.launch
    return Silence(
        runners={rank: r for rank, r in observed.holders.items() if r.of.state == "running"},
        ranks=observed.ranks,
        # The time that survivors have waited for a replacement is no silence of theirs.
        stepped_unix_s=max(observed.stepped_unix_s, observed.resumed_unix_s),
        now_unix_s=observed.now_unix_s,
        gpu_state=observed.gpu_state,
        is_finishing=observed.finished_ranks > 0,
        world_size=launch.world_size if launch else 0,
        repeats=observed.hang_repeats,
        can_restart=launch is not None and launch.restarts < launch.restarts_max,
    )
