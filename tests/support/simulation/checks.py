"""What must hold for every job, whatever happens to it. Each function yields what does not."""

import itertools
import math
import re
from collections.abc import Iterator

from gridagent.common import journal
from gridagent.job.status import EXIT_LEFT, EXIT_REQUEUE
from gridctl.common import shared_files
from gridctl.control.in_folder import HistoryReader
from gridctl.control.incidents import digests
from gridctl.control.ladder import unrecorded
from gridctl.detect.job.dead_ranks import RESUMED
from gridctl.home import Home
from gridctl.model import topics
from gridctl.model.display.digest import RECOVERED, RUNNING
from gridctl.model.recovery.ladder import JOB_HUNG
from support.simulation.clock import BEGIN_S, CLOCK, EPOCH_UNIX_S
from support.simulation.faults import PREEMPT, Episode
from support.simulation.job import Job
from support.simulation.keeping import FOLDER, NODE
from support.simulation.machine import LOG, Machine
from support.simulation.script import FIRST

#: After its last fault, a job trains or has ended within this time, besides its script's start and pauses.
SETTLE_S = 300.0
#: That is this much longer for a fault that only a silence shows. The same hang may come twice.
SILENCE_S = 2 * 1800.0
_SILENT = ("hang_rank", "deadlock")
#: While one of these lasts, or just after, gridctl may be unable to recover a job.
_DISABLING = (
    "fill_folder",
    "exceed_quota",
    "stall_mount",
    "stall_mounts",
    "cut_agent",
    "cut_control",
    "kill_agent",
)
_OF_NODES = (
    "lose_node",
    "lose_leader",
    "lose_follower",
    "cut_node",
    "evict_node",
    "kill_runner",
    "lose_spare",
)
_OF_RANKS = ("kill_rank", "raise_error", "hang_rank", "deadlock", "kill_runner", "stop_rank")
#: Runners that cannot hear each other take a job that is quiet for this long for blocked.
_BLOCKED_S = 8.0
_SILENCING = ("cut_control", "cut_node", "stall_mount", "stall_mounts")
_HIDING_FOLDER = ("stall_mount", "stall_mounts", "exceed_quota")
_HOST_PATIENCE_S = 40.0
#: A bucket gets the journal within this time.
_MIRROR_S = 2.0
#: A node that is back has learnt of its successor within this time.
_LEARN_S = 45.0
#: A runner knows what the folder says within this time.
_READ_S = 3.0
#: A checkpoint that was written this long before a restart is known to its plan.
_REPORT_S = 5.0
#: A fault is dated to within this time.
_DATING_S = 10.0
#: A node that has joined can take ranks after this time.
_JOIN_S = 20.0
#: A controller knows of a rank's exit within this time.
_TELL_S = 1.0
#: A page that was due has been printed within this time.
_PAGE_S = 20.0
#: A bug is tried this often: three times, once more on another node, and one level lower.
_TRIES_OF_BUG = 5
#: A restart gives up the surviving ranks, so it must gain this much over a live recovery.
_RESTART_GAIN_S = 20.0
#: A script's start takes at most this multiple of its usual time.
_SLOWEST_START = 1.2
Span = tuple[float, float]


def patience_s(job: Job, episodes: list[Episode]) -> float:
    """Return how long the job may take, after its last fault, to train or to end."""
    script = job.world.training.script
    own_s = 2 * (script.start_s + script.step_s) + sum(length_s for length_s, _ in script.pauses.values())
    own_s += 2 * script.export_s
    return SETTLE_S + own_s + (SILENCE_S if any(one.name in _SILENT for one in episodes) else 0.0)


def is_harmed(job: Job, episodes: list[Episode]) -> bool:
    """Return whether the job has had a fault.

    A node that has lost both the control network and the job's folder looks exactly like a lost one, if it
    is the only node or the job pauses just then. Without a shared folder, the one brings the other.
    """
    training = job.world.training
    steps_s = [t_s for t_s, _, _ in training.stepped]
    longest_s = max(_BLOCKED_S, 1.5 * training.script.step_s)
    pauses = [(a, b) for a, b in itertools.pairwise([0.0, *steps_s, CLOCK.now_s]) if b - a > longest_s]
    cuts = [(one.began_s, one.ended_s) for one in episodes if one.name == "cut_control"]
    outages = [(one.began_s, one.ended_s + _READ_S) for one in episodes if one.name in _HIDING_FOLDER]
    unheard = _overlaps(cuts, outages) if job.keeper == FOLDER else cuts
    is_ambiguous = bool(_overlaps(unheard, pauses))
    if job.nodes == 1:
        long_cuts = [(began_s, ended_s) for began_s, ended_s in cuts if ended_s - began_s > _BLOCKED_S]
        stalls = [(one.began_s, one.ended_s) for one in episodes if one.name == "stall_mount"]
        is_ambiguous |= bool(_overlaps(long_cuts, stalls))
    # A script's own pause and a stalled folder may add up to more than its timeout, under torchrun too.
    has_timed_out = any(rank.has_timed_out and not rank.was_held_up for rank in training.ranks)
    return is_ambiguous or has_timed_out or any(one.is_harmful for one in episodes)


def _overlaps(first: list[Span], second: list[Span]) -> list[Span]:
    both = ((max(a[0], b[0]), min(a[1], b[1])) for a, b in itertools.product(first, second))
    return [(began_s, ended_s) for began_s, ended_s in both if began_s < ended_s]


def healthy_job_is_left_alone(job: Job, episodes: list[Episode]) -> Iterator[str]:
    training = job.world.training
    if training.script.last_status or is_harmed(job, episodes):
        return
    if len(training.ranks) > training.script.world_size:
        yield "a healthy job was restarted"
    elif not training.has_finished:
        yield "a healthy job was ended"


def last_rank_is_left_alone(job: Job, episodes: list[Episode]) -> Iterator[str]:
    """Once the other ranks have finished, nothing that happens to their nodes concerns rank 0."""
    training = job.world.training
    first = [rank for rank in training.ranks if rank.attempt == FIRST]
    if not training.script.export_s or not episodes or job.keeper != FOLDER:
        return
    (last,) = (rank for rank in first if not rank.rank)
    began_s = min(one.began_s for one in episodes)
    is_known = all(rank is last or rank.ended_s < began_s - _READ_S for rank in first)
    spares_it = all(
        not one.is_harmful or (one.name in _OF_NODES and one.machine != last.machine.name) for one in episodes
    )
    if is_known and spares_it and last.process.status != 0:
        yield "rank 0 was ended in its last work, although nothing had happened to it"


def job_ends_rightly(job: Job, episodes: list[Episode]) -> Iterator[str]:
    training = job.world.training
    if job.members():
        yield "the job neither trains nor has ended"
        return
    struck = {one.machine for one in episodes if one.name.startswith(("lose_", "evict_"))}
    machines = [one for one in job.world.machines.values() if one.name in job.seated - struck]
    machines = [one for one in machines if not _has_given_host_up(job, one, episodes)]
    statuses = {machine.launcher.status for machine in machines}
    if (
        shared_files.newest(job.folder.starts) > job.start_number
    ):  # a node that has missed the next start leaves
        statuses -= {EXIT_LEFT}
    ended_s = max((machine.left_s for machine in machines), default=0.0)
    if not statuses <= (allowed := _right_statuses(job, episodes, ended_s)):
        yield f"the launchers exited with {sorted(statuses)}, not with {sorted(allowed)}"
    if EXIT_LEFT in statuses:
        yield "a node that nobody has told to leave has left"
    if training.script.last_status and len(training.groups) > _TRIES_OF_BUG:
        yield f"a script that always fails was run {len(training.groups)} times"


def spares_are_used(job: Job, episodes: list[Episode]) -> Iterator[str]:
    """A job that is left with enough nodes and a working folder goes on."""
    training = job.world.training
    seated = [one for one in job.world.machines.values() if one.name in job.seated]
    # A node that was struck may have left with that status long before the job's end.
    struck = {one.machine for one in episodes if one.name.startswith(("lose_", "evict_"))}
    requeued = [one for one in seated if one.launcher.status == EXIT_REQUEUE and one.name not in struck]
    if not requeued or training.has_finished or job.keeper != FOLDER or not training.stepped:
        return
    ended_s = min(machine.left_s for machine in requeued)
    recent = [one for one in episodes if one.began_s < ended_s and one.ended_s > training.stepped[-1][0] - 90]
    if any(one.name in (*_DISABLING, *_SILENCING, "suspend_job", "kill_controller") for one in recent):
        return
    if any(one.name == PREEMPT for one in episodes):  # a job in a pause ends only after that
        return
    sound = [one for one in requeued if one.seated_s < ended_s - _JOIN_S]
    knows_job = any(one.seated_s < training.stepped[-1][0] - _JOIN_S for one in sound)
    if knows_job and len(sound) >= job.nodes and sum(one.is_harmful for one in recent) <= 2:
        yield f"the job was given up although it had {', '.join(one.name for one in sound)}"


def _has_given_host_up(job: Job, machine: Machine, episodes: list[Episode]) -> bool:
    """An idle or blocked node cannot tell a host that is long silent from a lost one, and leaves."""
    was_cut_off = any(
        one.name in _SILENCING and one.began_s + _HOST_PATIENCE_S < min(machine.left_s, one.ended_s)
        for one in episodes
        if machine.left_s < one.ended_s + 120
    )
    return job.keeper != FOLDER and machine.launcher.status == EXIT_REQUEUE and was_cut_off


def _right_statuses(job: Job, episodes: list[Episode], ended_s: float) -> set[int]:
    training = job.world.training
    if training.script.last_status:
        return {training.script.last_status}
    if training.has_finished:
        return {0}
    stepped_s = training.stepped[-1][0] if training.stepped else 0.0
    recent = {one.name for one in episodes if one.ended_s > stepped_s - 90 and one.began_s < ended_s}
    lacks_node = any(one.name in _OF_NODES for one in episodes) or bool(recent & {"cut_control", "cut_agent"})
    is_preempted = any(one.name == PREEMPT for one in episodes)  # a job in a pause saves only after that
    allowed = {EXIT_REQUEUE} if lacks_node or is_preempted or recent & {*_DISABLING} else set()
    saved_s = max((t_s for t_s, _ in training.writes if t_s < stepped_s - 10), default=0.0)
    if training.script.keeps_one_file and not training.script.has_session:
        saved_s = 0.0  # a rewritten file is no progress
    failures = [rank for rank in training.ranks if rank.ended_s > saved_s and (rank.fate or rank.was_struck)]
    has_timed_out = any(rank.has_timed_out for rank in training.ranks if rank.ended_s > stepped_s)
    # As under torchrun, a rank's failure ends a job that gridctl cannot recover, or that keeps failing.
    if ((failures or has_timed_out) and recent & {*_DISABLING}) or len(failures) > 2:
        allowed |= {1, 137, EXIT_REQUEUE}
    return allowed


def one_acts_and_one_owns(job: Job, episodes: list[Episode]) -> Iterator[str]:
    training = job.world.training
    if not (found := journal.verify(job.folder.home / "journal")).ok:
        yield f"the journal is damaged: {found.what}"
    records = list(journal.read(job.folder.home / "journal"))
    runs = {record.data["run"] for record in records if record.kind == "run"}
    runs |= _runs_that_miss_bucket(job, episodes)
    for machine in job.world.machines.values():
        for record in machine.agent.spool.records if machine.agent else ():
            if record.kind == "op" and record.v["kind"] == "runner.stop" and record.v["run"] not in runs:
                yield f"{machine.name} was stopped by a run that is not in the journal"
    for t_s, attempt in training.writes:
        if any(rank.attempt > attempt and rank.began_s < t_s for rank in training.ranks):
            yield f"attempt {attempt} wrote a checkpoint after its successor had started"
    for (rank, attempt), count in _count((one.rank, one.attempt) for one in training.ranks).items():
        if count > 1:
            yield f"rank {rank} was started twice in attempt {attempt}"
    for (_, before, _), (_, attempt, _) in itertools.pairwise(training.stepped):
        if attempt < before:
            yield f"attempt {attempt} trained beside attempt {before}"
    if (terms := shared_files.newest(job.folder.terms) - job.earlier_terms) > 1 + _provocations(
        job, episodes
    ):
        yield f"the leader changed unprovoked: there were {terms} terms"


def _runs_that_miss_bucket(job: Job, episodes: list[Episode]) -> set[str]:
    """A recovery does not wait for the bucket. So a host that is lost just then takes its records along.

    To a node that comes while the whole job is suspended, the host is lost too. The host learns that only
    from its next request, and until then it acts with all its nodes.
    """
    agents = [machine.agent for machine in job.world.machines.values() if machine.agent and job.bucket]
    operations = [record for agent in agents for record in agent.spool.records if record.kind == "op"]
    gaps = [
        (one.began_s - _MIRROR_S, one.ended_s) for one in episodes if one.name in (*_OF_NODES, "stall_mounts")
    ]
    gaps += [(one.ended_s, one.ended_s + _MIRROR_S) for one in episodes if one.name == "suspend_job"]
    return {
        record.v["run"]
        for record in operations
        if any(began_s <= record.t_unix_s - EPOCH_UNIX_S < ended_s for began_s, ended_s in gaps)
    }


def _count(values) -> dict:
    return {value: len(list(same)) for value, same in itertools.groupby(sorted(values))}


def _provocations(job: Job, episodes: list[Episode]) -> int:
    """Return how many changes of the leader the faults explain."""
    for_all = (
        "stall_mounts",
        "exceed_quota",
        "fill_folder",
        "suspend_job",
        "cut_agent",
        "cut_control",
        "cut_node",
    )
    return sum(
        job.nodes + job.spares if one.name in for_all else 1 for one in episodes if one.name not in _OF_RANKS
    )


def saved_work_is_kept(job: Job, _episodes: list[Episode]) -> Iterator[str]:
    training = job.world.training
    first_steps = {attempt: step for _, attempt, step in reversed(training.stepped)}
    for attempt, first_step in first_steps.items():
        began_s = min(rank.began_s for rank in training.ranks if rank.attempt == attempt)
        saves = [
            (shard.order.series, shard.step) for t_s, shard in training.written if t_s < began_s - _REPORT_S
        ]
        whole = [step for (_, step), count in _count(saves).items() if count >= training.script.world_size]
        repeated = max(whole, default=0) - (first_step - 1)
        if repeated > 0 and not (attempt.generation and _is_quicker_than_restart(job, repeated)):
            yield f"attempt {attempt} began at step {first_step}, although step {max(whole)} was saved"


def _is_quicker_than_restart(job: Job, steps: int) -> bool:
    """A live recovery may go back behind a checkpoint, unless a restart from that would clearly gain time."""
    script = job.world.training.script
    return steps * script.step_s < _SLOWEST_START * script.start_s + _RESTART_GAIN_S


def digest_is_true(job: Job, episodes: list[Episode]) -> Iterator[str]:
    training = job.world.training
    reader = HistoryReader(Home(job.folder.home, job.folder.home))
    digest = digests.gather(reader.fleet, 0.0, CLOCK.unix_s(), CLOCK.unix_s())
    stepped = [(t_s + EPOCH_UNIX_S, attempt) for t_s, attempt, _ in training.stepped]
    recovered = [fault for fault in digest.faults if fault.outcome == RECOVERED]
    trained = {attempt for _, attempt in stepped if attempt != FIRST}
    exported = {rank.attempt for rank in training.ranks if rank.place == "export"}  # no step was left
    for fault in recovered:
        before = [attempt for t_unix_s, attempt in stepped if t_unix_s <= fault.t_unix_s]
        if max(trained | exported, default=FIRST) <= max(before, default=FIRST):
            yield f"the digest says that {fault.incident} is recovered, but no later attempt has trained"
    if training.script.last_status and recovered:
        yield "the digest says that a script which always fails was recovered"
    if len(digest.faults) + len(digest.swaps) < len(trained) and training.has_finished:
        yield f"the digest has {len(digest.faults)} faults, but the job trained again {len(trained)} times"
    is_journaled = not any(one.name in _DISABLING and one.ended_s > CLOCK.now_s - 300 for one in episodes)
    if training.has_finished and is_journaled and any(fault.outcome == RUNNING for fault in digest.faults):
        yield "the job has finished, but the digest says that a recovery is running"
    for record in journal.read(job.folder.home / "journal"):
        says_ended = record.kind == "incident" and record.data.get("topic") == topics.JOB_ENDED
        t_s = record.t_unix_s - EPOCH_UNIX_S
        runners = [rank.process.parent for rank in training.ranks if rank.began_s < t_s]
        is_told = job.keeper == NODE and any(
            one.name == "evict_node" and one.began_s < t_s for one in episodes
        )
        if says_ended and not is_told and any(runner.ended_s > t_s + _LEARN_S for runner in runners):
            yield f"the journal says at {t_s:.0f} s that the job has ended, but a rank's runner waited on"
    lost = {one.machine for one in episodes if one.name.startswith("lose_")}
    has_lost_rank = not training.has_finished and any(
        rank.machine.name == one.machine and rank.began_s < one.began_s <= rank.ended_s
        for one in episodes
        for rank in training.ranks
        if one.name.startswith("lose_")
    )
    if has_lost_rank and is_journaled and any(line.startswith("no faults") for line in job.last_lines):
        yield "the job has lost a node with a rank, but its last line says that it had no faults"
    for waiting in digest.waiting if training.has_finished and is_journaled else ():
        if reader.fleet.state.incident(waiting.incident).node in lost:
            yield f"the job has finished without a node, but the digest asks for a person: {waiting.title}"


def records_are_lost_only_with_their_node(job: Job, episodes: list[Episode]) -> Iterator[str]:
    """No restart is listed without its cause, unless the node that kept the journal may have gone."""
    may_be_lost = job.keeper != FOLDER and any(one.name in (*_OF_NODES, *_SILENCING) for one in episodes)
    if not may_be_lost and any(unrecorded.CAUSE in line for line in LOG.lines):
        yield "the journal says that records of a restart were lost, but no node has taken them along"


def time_lost_was_lost(job: Job, _episodes: list[Episode]) -> Iterator[str]:
    """Within the time that a fault is said to have cost, the job has got no further than before.

    What a node that is cut off has trained, and its successor has yet to repeat by then, is no gain.
    """
    training = job.world.training
    reader = HistoryReader(Home(job.folder.home, job.folder.home))
    furthest = itertools.accumulate((step for _, _, step in training.stepped), max, initial=0)
    news = [
        (t_s, step)
        for (t_s, _, step), before in zip(training.stepped, furthest, strict=False)
        if step > before
    ]
    for fault in digests.gather(reader.fleet, 0.0, CLOCK.unix_s(), CLOCK.unix_s()).faults:
        began_s = fault.t_unix_s - EPOCH_UNIX_S
        ended_s = began_s + (fault.lost_s or 0.0)
        next_step = next((step for t_s, _, step in training.stepped if t_s >= ended_s), math.inf)
        gains = sum(began_s < t_s < ended_s and step <= next_step for t_s, step in news)
        if (gained_s := (gains - 2) * training.script.step_s) > _DATING_S:
            yield f"{fault.incident} has cost {fault.lost_s:.0f} s, in which the job trained {gained_s:.0f} s"


def lost_node_is_named_rightly(job: Job, _episodes: list[Episode]) -> Iterator[str]:
    """A fault is not put down to a node without which the job has long been training."""
    for record in journal.read(job.folder.home / "journal"):
        trouble = (record.data.get("ladder") or {}).get("trouble") or {}
        if trouble.get("kind") != "lost":
            continue
        t_s = record.t_unix_s - EPOCH_UNIX_S
        left_s = job.world.machines[trouble["node"]].left_s
        training = job.world.training
        attempts = {rank.attempt for rank in training.ranks if rank.machine.name == trouble["node"]}
        steps_s = (step_s for step_s, attempt, _ in training.stepped if attempt not in attempts)
        if any(left_s + _LEARN_S < step_s < t_s for step_s in steps_s):
            yield f"the fault at {t_s:.0f} s is put down to {trouble['node']}, which left at {left_s:.0f} s"


def resumed_job_has_got_on(job: Job, _episodes: list[Episode]) -> Iterator[str]:
    """An incident that closes because the job trains again has seen a step, or the job's last work."""
    training = job.world.training
    state = HistoryReader(Home(job.folder.home, job.folder.home)).fleet.state
    for record in journal.read(job.folder.home / "journal"):
        if record.kind != "incident" or RESUMED not in record.data.get("title", ""):
            continue
        incident = state.incident(record.data["incident"])
        if incident.kind == JOB_HUNG and not incident.runs:  # it ends with the next collective or save
            continue
        opened_s = incident.opened_unix_s - EPOCH_UNIX_S
        closed_s = record.t_unix_s - EPOCH_UNIX_S
        attempt = max(rank.attempt for rank in training.ranks if rank.began_s < opened_s)
        has_restarted = any(r.attempt > attempt and r.began_s < closed_s - _TELL_S for r in training.ranks)
        steps = [one for one in training.stepped if one[0] < closed_s + training.script.step_s]
        has_got_on = any(t_s > opened_s and (of > attempt or not has_restarted) for t_s, of, _ in steps)
        if not (has_got_on or any(step >= training.script.steps for _, _, step in steps)):
            yield f"the journal says at {closed_s:.0f} s that the job trains again, but it has made no step"


def resumed_job_has_all_ranks(job: Job, episodes: list[Episode]) -> Iterator[str]:
    """No incident closes as if the job ran again while a rank is dead, and its node can say so."""
    for record in journal.read(job.folder.home / "journal"):
        if record.kind != "incident" or record.data.get("topic") != topics.JOB_RESUMED:
            continue
        t_s = record.t_unix_s - EPOCH_UNIX_S
        recent = {one.name for one in episodes if one.began_s < t_s < one.ended_s + _LEARN_S}
        ranks = [rank for rank in job.world.training.ranks if rank.began_s < t_s]
        attempt = max((rank.attempt for rank in ranks), default=FIRST)
        dead = [r for r in ranks if r.attempt == attempt and r.was_struck and r.ended_s < t_s - _TELL_S]
        if dead and recent <= {*_OF_RANKS, "evict_node"} and dead[0].process.status:
            yield f"the journal says at {t_s:.0f} s that the job runs again, but rank {dead[0].rank} is dead"


def nobody_is_woken_for_nothing(job: Job, episodes: list[Episode]) -> Iterator[str]:
    """No person is asked for once all troubles have passed, or for a node that has left long ago."""
    steps_s = [t_s for t_s, _, _ in job.world.training.stepped]
    for line in LOG.lines:
        if not (page := re.match(r" *(\S+) (\S+) launcher: says: NEEDS YOU: ((\S+) [^;]*)", line)):
            continue
        at, speaker, title, subject = page.groups()
        t_s = BEGIN_S + float(at)
        recent = [one for one in episodes if one.began_s < t_s < one.ended_s + _PAGE_S]
        trains = any(t_s - _PAGE_S < step_s < t_s for step_s in steps_s) and steps_s[-1] > t_s
        machine = job.world.machines.get(subject)
        has_left = machine is not None and machine.left_s < t_s - SETTLE_S
        if (trains and not recent) or has_left:
            yield f"{speaker} wakes somebody for nothing: {title}"


def rungs_of(job: Job) -> tuple[str, ...]:
    """Return by which rung each of the job's faults was recovered."""
    reader = HistoryReader(Home(job.folder.home, job.folder.home))
    return tuple(
        fault.rung for fault in digests.gather(reader.fleet, 0.0, CLOCK.unix_s(), CLOCK.unix_s()).faults
    )


def runs_end(job: Job, episodes: list[Episode]) -> Iterator[str]:
    """A run that is left unfinished holds its job and its nodes, and keeps its incident open."""
    last_fault_s = max((one.ended_s for one in episodes), default=0.0)
    if job.world.training.has_finished and CLOCK.now_s > last_fault_s + SETTLE_S:
        state = HistoryReader(Home(job.folder.home, job.folder.home)).fleet.state
        for name in state.unfinished_runs():
            if state.run(name).started_unix_s < CLOCK.unix_s() - SETTLE_S:
                yield f"the job has finished, but run {name} has never ended"


ALL = (
    healthy_job_is_left_alone,
    last_rank_is_left_alone,
    job_ends_rightly,
    spares_are_used,
    one_acts_and_one_owns,
    saved_work_is_kept,
    digest_is_true,
    records_are_lost_only_with_their_node,
    time_lost_was_lost,
    lost_node_is_named_rightly,
    resumed_job_has_got_on,
    resumed_job_has_all_ranks,
    nobody_is_woken_for_nothing,
    runs_end,
)
