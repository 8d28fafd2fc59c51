"""Jobs that were started with --max-restarts: their runners, and which of them holds each rank."""

from collections import defaultdict
from collections.abc import Iterable

import msgspec

from gridagent.wire.levels import RESTART, LevelReport, LevelStatus, Lowering, lowest
from gridagent.wire.runner import Origin, RunnerStatus
from gridagent.wire.sizes import Sizes
from gridctl.model.fleet import Node


class Runner(msgspec.Struct, frozen=True):
    """A runner as its node last reported it."""

    node: Node
    of: RunnerStatus

    @property
    def answers(self) -> bool:
        """Whether it can be given an order."""
        status = self.of
        return self.node.reachable and status.connected and status.state not in ("cancelled", "ended")

    @property
    def is_running(self) -> bool:
        """Whether it answers, and has a rank that has neither ended nor been stopped for a restart."""
        return self.answers and self.of.state == "running"

    @property
    def is_of_gridctl_launch(self) -> bool:
        """Whether `gridctl launch` has started it, and so starts another if it is killed."""
        return self.of.seat.is_of_gridctl_launch

    @property
    def may_be_ended_alone(self) -> bool:
        """Whether a terminating signal for it leaves the rest of its job running.

        A pod is evicted alone, and `gridctl launch` itself ends the other nodes of a job that is cancelled.
        """
        return bool(self.of.seat.pod) or self.is_of_gridctl_launch

    @property
    def is_ending(self) -> bool:
        """Whether it has received a terminating signal, and has yet to exit."""
        has_left = self.may_be_ended_alone and not self.node.reachable  # its agent went with it
        return self.of.state == "cancelled" and not (self.of.gone or has_left)

    @property
    def origin(self) -> Origin:
        """What it knows of its launch's beginning."""
        return self.of.origin or Origin(self.of.launched_unix_s, self.of.resumes)

    @property
    def gpus(self) -> list[int]:
        """Those of its rank. Without CUDA_VISIBLE_DEVICES, as under torchrun, LOCAL_RANK selects one."""
        count = self.node.status.gpus if self.node.status else 0
        return self.of.gpus or ([self.of.local_rank] if 0 <= self.of.local_rank < count else [])

    @property
    def together_unix_s(self) -> float:
        """When its rank last got on with the others, on the controller's clock. An older one says less."""
        activity = self.of.activity
        return self.local(activity.together_unix_s or activity.progress_unix_s)

    def local(self, t_unix_s: float) -> float:
        """Convert one of its times to the controller's clock. 0, for never, stays."""
        return t_unix_s and t_unix_s - self.node.skew_s


class Launch(msgspec.Struct, frozen=True, kw_only=True):
    """All attempts of a job under one run of its launcher."""

    job: str
    id: str  #: "": not all ranks have started yet
    world_size: int
    attempt: int
    restarts: int
    restarts_max: int
    runners: list[Runner]
    holders: dict[int, Runner]  #: rank -> where it runs or last ran. No node may know of a rank

    @property
    def answering(self) -> list[Runner]:
        return [runner for runner in self.runners if runner.answers]

    @property
    def must_restart(self) -> bool:
        """Whether restarts are left that the user has asked for, so that no failure is given up on."""
        is_asked = any(runner.of.uses_all_restarts for runner in self.runners)
        return is_asked and self.restarts < self.restarts_max

    @property
    def sizes(self) -> Sizes | None:
        """Its range of sizes, as the runner with the newest word of a session has it. None: it is fixed."""
        known = [runner.of for runner in self.runners if runner.of.sizes]
        newest = max(
            known,
            key=lambda one: (bool(one.sizes and one.sizes.limits), one.attempt, one.started_unix_s),
            default=None,
        )
        return newest.sizes if newest else None

    @property
    def levels(self) -> list[LevelStatus]:
        """Those of its runners; [] if its launcher gives none."""
        return [runner.of.level for runner in self.runners if runner.of.level]

    @property
    def allowed_level(self) -> str:
        """The highest level that its ranks may have; "" if its launcher gives none."""
        return lowest(*(level.allowed for level in self.levels))

    @property
    def lowering(self) -> Lowering | None:
        """Its last step down, which a runner that has joined since does not know of."""
        known = [level.lowering for level in self.levels if level.lowering]
        return max(known, key=lambda one: (one.level == self.allowed_level, one.is_confirmed), default=None)

    @property
    def saves_when_asked(self) -> bool:
        """Whether a framework's callback in each rank saves before a planned restart, and waits for it."""
        levels = [runner.of.level for runner in self.holders.values()]
        return bool(levels) and all(level and level.report.saves_when_asked for level in levels)

    def loads_our_checkpoints(self, level: str) -> bool:
        """Return whether its ranks would load a checkpoint in gridctl's format at this level."""
        return level != RESTART and not any(one.report.framework_saves for one in self.levels)

    @property
    def checkpoint_unix_s(self) -> float:
        """When a runner last saw the script write a checkpoint; 0: never."""
        return max(runner.local(runner.of.activity.checkpoint_unix_s) for runner in self.runners)

    @property
    def new_checkpoint_unix_s(self) -> float | None:
        """The same for one that has not merely rewritten earlier files; None if no runner can tell."""
        times = ((runner, runner.of.activity.new_checkpoint_unix_s) for runner in self.runners)
        return max(
            (runner.local(t_unix_s) for runner, t_unix_s in times if t_unix_s is not None), default=None
        )

    @property
    def reports(self) -> list[LevelReport]:
        """Those of this attempt's processes. A runner that is stopped for it still has the last one's."""
        runners = (runner.of for runner in self.holders.values() if runner.of.attempt == self.attempt)
        return [runner.level.report for runner in runners if runner.level and runner.state != "stopped"]

    @property
    def framework_step(self) -> int:
        """The step that a framework's callback has last reported in this attempt; 0: none."""
        return max((report.step for report in self.reports), default=0)

    @property
    def launched_unix_s(self) -> float:
        """When its first runner started, which may have gone since."""
        return min(runner.local(runner.origin.launched_unix_s) for runner in self.runners)

    @property
    def resumes(self) -> bool:
        """Whether it began from a checkpoint of an earlier launch."""
        return any(runner.origin.resumes for runner in self.runners)

    @property
    def origin(self) -> Origin:
        """How it began, on the controller's clock."""
        return Origin(self.launched_unix_s, self.resumes)

    @property
    def started_unix_s(self) -> float:
        """When the oldest of its present processes started."""
        return min((r.local(r.of.started_unix_s) for r in self.holders.values()), default=0.0)


def launches(nodes: Iterable[Node]) -> dict[str, Launch]:
    """Return each job's newest launch of which a runner is known to be left."""
    by_job: dict[str, list[Runner]] = defaultdict(list)
    for node in nodes:
        for status in node.status.runners if node.status else ():
            by_job[status.job].append(Runner(node, status))
    found = (_newest(job, runners) for job, runners in sorted(by_job.items()))
    return {launch.job: launch for launch in found if launch}


def _is_left(runner: Runner) -> bool:
    return runner.node.reachable and not runner.of.gone and runner.of.state != "ended"


def _lives_on(known: list[Runner], new: list[Runner]) -> bool:
    """Return whether a runner of a launch is left, or a new one has taken the place of one."""
    replaced = {(r.node.name, r.of.replaces_pid) for r in new if r.of.replaces_pid and _is_left(r)}
    return any(_is_left(runner) or (runner.node.name, runner.of.pid) in replaced for runner in known)


def _newest(job: str, runners: list[Runner]) -> Launch | None:
    by_id: dict[str, list[Runner]] = defaultdict(list)
    for runner in runners:
        by_id[runner.of.launch].append(runner)
    # One that ended before any controller saw it belongs to nothing.
    new = [r for r in by_id.pop("", []) if not r.of.gone and r.of.state != "ended"]
    live = [(name, group) for name, group in by_id.items() if _lives_on(group, new)]
    name, known = max(live, key=lambda pair: min(r.of.launched_unix_s for r in pair[1]), default=("", []))
    # A runner that has not been told its launch yet belongs to the known one, unless its rank is taken there.
    taken = {runner.of.rank for runner in known} - {-1}
    is_first_attempt = not any(runner.of.attempt for runner in known)
    strangers = [r for r in new if r.of.rank >= 0 and not r.of.borrowed]
    if known and (not strangers or (is_first_attempt and taken.isdisjoint(r.of.rank for r in strangers))):
        return _launch(job, name, known + new)
    if not any(map(_is_left, new)):
        return _launch(job, name, known) if known else None
    launch = _launch(job, "", _started_together(new))
    is_whole = len(launch.holders) == launch.world_size
    return msgspec.structs.replace(launch, id=launch.holders[0].of.id) if is_whole else launch


def _started_together(new: list[Runner]) -> list[Runner]:
    """Return the runners that answer, and those whose node was lost before they were told their launch.

    A node that was already silent when the others started has only the remains of an earlier launch.
    """
    reachable = [runner for runner in new if runner.node.reachable]
    launched_unix_s = min(runner.local(runner.of.launched_unix_s) for runner in reachable)
    taken = {runner.of.rank for runner in reachable}
    lost = [
        runner
        for runner in new
        if not runner.node.reachable and runner.node.seen_unix_s > launched_unix_s
        if runner.of.rank not in taken
    ]
    return reachable + lost


def _launch(job: str, name: str, runners: list[Runner]) -> Launch:
    def claim(runner: Runner) -> tuple[int, bool, float]:
        return runner.of.attempt, runner.is_running, runner.local(runner.of.started_unix_s)

    lead = max(runners, key=claim).of
    return Launch(
        job=job,
        id=name,
        world_size=lead.world_size,
        attempt=lead.attempt,
        restarts=max(runner.of.restarts for runner in runners),
        restarts_max=lead.restarts_max,
        runners=runners,
        holders={r.of.rank: r for r in sorted(runners, key=claim) if 0 <= r.of.rank < lead.world_size},
    )
