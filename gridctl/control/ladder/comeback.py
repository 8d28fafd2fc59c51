"""Tell whether a job whose fault has vanished has really got on, without a recovery."""

from gridagent.job.evidence import blocked_after_s
from gridctl.detect.job import faults
from gridctl.detect.job.lost_nodes import has_unknown_rank
from gridctl.detect.job.observation import JobObservation
from gridctl.journal.recoveries import LadderRecovery
from gridctl.model.recovery.launches import Runner


class Comeback:
    """Follows one job, from the moment at which it shows no fault."""

    def __init__(self) -> None:
        self._stirred_unix_s = 0.0  #: when its ranks first got on again, beside a node that is silent

    def is_undecided(self, recovery: LadderRecovery, observed: JobObservation, *, runs_now: bool) -> bool:
        """Return whether the job is not known to have got on, or ended."""
        is_ending = faults.is_ending(observed) or observed.has_ending_runner
        may_go_on_elsewhere = (is_ending or observed.has_idle_runner) and not runs_now
        is_suspended = any(runner.answers and runner.of.suspended for runner in observed.holders.values())
        if observed.is_stalled or is_suspended or may_go_on_elsewhere or not observed.is_in_sight:
            return True
        return (
            self._still_lacks_node(recovery, observed)
            or _is_half_started(recovery, observed)
            or _is_as_quiet(recovery, observed)
        )

    def is_awaited(self, observed: JobObservation) -> bool:
        """Return whether the ranks have stirred, and will soon show whether they go on."""
        apart_s = observed.now_unix_s - _together_unix_s(observed)
        return bool(self._stirred_unix_s) and apart_s < _blocked_after_s(observed)

    def _still_lacks_node(self, recovery: LadderRecovery, observed: JobObservation) -> bool:
        """Return whether a node is silent, and the ranks have not kept training since the fault.

        A new roster hides such a node for a while, and so does a rank that begins or ends its start-up.
        """
        # This controller may never have heard the runners of the fault's node.
        nodes = [observed.nodes.get(recovery.fault.node), *(r.node for r in observed.holders.values())]
        is_blind = any(node and not node.reachable for node in nodes) or has_unknown_rank(observed)
        if not (running(observed) and is_blind):
            return False
        # The peers of a rank that has failed may report their last step after that failure.
        if any(runner.of.state == "failed" for runner in observed.holders.values()):
            return True
        together_unix_s = _together_unix_s(observed)
        if together_unix_s < recovery.began_unix_s or not has_trained(recovery, observed):
            return True
        # What a lost node has sent may arrive late, and complete one more step.
        self._stirred_unix_s = self._stirred_unix_s or together_unix_s
        return together_unix_s - self._stirred_unix_s < _blocked_after_s(observed)


def running(observed: JobObservation) -> list[Runner]:
    """Return the runners whose ranks run."""
    return [runner for runner in observed.holders.values() if runner.is_running]


def has_trained(recovery: LadderRecovery, observed: JobObservation) -> bool:
    """Return whether the job has made a step since its fault, or other progress beyond its start-up.

    A rank's own work, such as a save, ends a silence. But it shows nothing about a node that was lost.
    """
    times_unix_s = [runner.local(runner.of.activity.trained_unix_s) for runner in running(observed)]
    trained_unix_s = max([observed.stepped_unix_s, *times_unix_s])
    if recovery.fault.kind == "lost":
        trained_unix_s = min(trained_unix_s, _together_unix_s(observed))
    return trained_unix_s > recovery.began_unix_s


def _together_unix_s(observed: JobObservation) -> float:
    return max([observed.stepped_unix_s, *(runner.together_unix_s for runner in running(observed))])


def _blocked_after_s(observed: JobObservation) -> float:
    return blocked_after_s(max((runner.of.activity.rhythm_s for runner in running(observed)), default=0.0))


def _is_half_started(recovery: LadderRecovery, observed: JobObservation) -> bool:
    """Return whether a restart that has failed has left ranks waiting for others that it never started."""
    launch = observed.launch
    if launch is None or launch.attempt <= recovery.fault.attempt:
        return False
    started = [runner for runner in running(observed) if runner.of.attempt == launch.attempt]
    is_past_start = any(one.of.activity.trained_unix_s > one.of.started_unix_s for one in started)
    return 0 < len(started) < launch.world_size - observed.finished_ranks and not is_past_start


def _is_as_quiet(recovery: LadderRecovery, observed: JobObservation) -> bool:
    """Return whether no rank has stirred since a silence was reported. Our own blindness may hide it."""
    busy_unix_s = [runner.local(runner.of.activity.busy_unix_s) for runner in running(observed)]
    if not (recovery.is_only_reported and busy_unix_s):
        return False
    return max(observed.stepped_unix_s, *busy_unix_s) < recovery.began_unix_s
