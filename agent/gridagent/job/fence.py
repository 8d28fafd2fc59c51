"""Decide whether a rank may have a successor, whose checkpoints it could overwrite.

Peers on other nodes vouch for a rank. A node with all ranks has none, and two other witnesses instead: the
spares, which ask its runners each second, and the job's folder, which its launcher reads. Either suffices.

A job that pauses, as for an evaluation, looks blocked. The folder tells the two apart: it shows whether all
ranks are there, and whether one of them keeps the others waiting.
"""

from collections.abc import Sequence

from gridagent.job.decision import Decision, Verdict
from gridagent.job.evidence import rule
from gridagent.job.timeouts import FENCE_S, GOSSIP_DELAY_S, RESTART_CALLED_OFF_S
from gridagent.job.view import JobView, OwnRunner, State
from gridagent.wire.heartbeats import Member
from gridagent.wire.rulings import Action, Evidence, Ground

_FOLDER_AND_SPARES = "its spares and its folder"


def if_replaced(view: JobView, now_s: float) -> Decision | None:
    """Return what to do if the job has gone on without the asker's rank."""
    if (rank := view.pod_rank) and rank.outdated_s > GOSSIP_DELAY_S and not view.cancel:
        return _fence(f"generation {rank.newest_generation} trains without it")
    if (runner := view.runner) is None:
        return None
    own = runner.report
    ahead = [peer for peer in runner.peers if peer.is_ahead(own)]
    if own.state == State.FAILED and ahead:
        return Decision(Verdict.BECOME_SPARE, attempt=own.attempt)
    if own.state == State.STOPPED:
        return _if_restart_was_called_off(runner)
    is_behind_folder = runner.folder is not None and runner.folder.attempt > own.attempt
    is_behind_peer = any(now_s - peer.vouched_s > FENCE_S for peer in ahead)
    if own.state == State.RUNNING and (is_behind_folder or is_behind_peer):
        return _fence("the job has gone on without this process")
    return None


def _fence(why: str) -> Decision:
    return Decision(Verdict.FENCE, why=why, ruling=rule(Action.END, Evidence(Ground.REPLACED, why)))


def _if_restart_was_called_off(runner: OwnRunner) -> Decision | None:
    """The ranks may have refused the restart that has stopped this runner, or it was cut off in its midst."""
    if runner.has_process or runner.in_state_s <= RESTART_CALLED_OFF_S:
        return None
    reports = (peer.report for peer in runner.peers if peer.report and not peer.silent_unix_s)
    attempt = max((report.attempt for report in reports if report.state == State.RUNNING), default=-1)
    if attempt > (runner.report.attempt if runner.has_rank else -1):
        return Decision(Verdict.BECOME_SPARE, attempt=attempt)
    return None


def if_cut_off(view: JobView, now_s: float) -> Decision | None:
    """Return the suspension of a rank that nobody vouches for, or that must not continue yet."""
    if (runner := view.runner) is None:
        return None
    if runner.report.state != State.RUNNING:
        return Decision(Verdict.SUSPEND) if runner.is_suspended else None
    unheard = _unheard_witness(runner, now_s)
    waits_for_folder = unheard == _FOLDER_AND_SPARES
    if runner.is_suspended:
        if unheard or not _have_all_peers_vouched(runner):
            return Decision(Verdict.SUSPEND, has_deadline=not waits_for_folder)
        return None
    if not (unheard and runner.has_process):
        return None
    # Nobody else sees the progress of a job's only node, so its spares take the job for blocked.
    state = "cut off" if waits_for_folder else "blocked and cut off"
    why = f"{state} from {unheard}, it may have been replaced"
    evidence = Evidence(Ground.UNHEARD, why, is_blocked=waits_for_folder or runner.is_blocked)
    if (ruling := rule(Action.SUSPEND, evidence)).acts:
        return Decision(Verdict.SUSPEND, why=why, ruling=ruling, has_deadline=not waits_for_folder)
    return None


def _unheard_witness(runner: OwnRunner, now_s: float) -> str:
    """Return who has not vouched for too long, in words; "" if all have."""
    if lapsed := next((peer for peer in runner.peers if peer.has_lapsed(now_s)), None):
        return lapsed.peer.node
    reports = [runner.report, *(peer.report for peer in runner.peers if peer.report)]
    has_lost_spares = any(report.has_lost_spares for report in reports)
    has_lost_folder = runner.folder is not None and now_s - runner.folder.heard_s > FENCE_S
    return _FOLDER_AND_SPARES if runner.is_on_only_node and has_lost_spares and has_lost_folder else ""


def _have_all_peers_vouched(runner: OwnRunner) -> bool:
    """A peer that has not been asked yet may be the successor itself."""
    are_all_asked = all(peer.report or peer.silent_unix_s for peer in runner.peers)
    return are_all_asked and not any(peer.is_ahead(runner.report) for peer in runner.peers)


def is_pausing(fresh: Sequence[Member]) -> bool:
    """Return whether these heartbeats show all ranks of the job, and one that may be pausing."""
    return 0 < max((member.pauses_of for member in fresh), default=0) <= sum(one.sound for one in fresh)
