"""Keep a spare on a GPU that has no rank, and a warm Python beside one that has."""

import contextlib

from gridagent.common.local.agent_link import LinkError
from gridagent.job.view import State
from gridagent.runner.options import Options
from gridagent.runner.parking import Parking
from gridagent.runner.ports import Ports
from gridagent.runner.restarts.parts import Parts
from gridagent.runner.restarts.status import OwnStatus
from gridagent.runner.spec import LaunchError
from gridagent.wire.levels import LIVE, level_of

#: Warming up waits until the rank has loaded its own libraries.
_WARM_AFTER_S = 3.0
#: A rank that reports no steps is taken to have started up after this long.
_START_UP_S = 20.0
_ANSWER_S = 1.0


class Spares:
    """The processes that wait on one runner's GPU. Only for the main thread."""

    def __init__(self, ports: Ports, parts: Parts, options: Options, status: OwnStatus) -> None:
        self.parking = Parking(ports.clock)
        self.are_useful = False  #: the job can take a rank live
        self._worker = ports.worker
        self._environ = ports.environ
        self._parts = parts
        self._options = options
        self._status = status

    def keep_ready(self) -> None:
        worker, now = self._worker, self._status.now
        if worker.cancellation.is_requested or worker.is_stuck or now.awaits_test:
            return
        if self.parking.has_given_up:
            return
        may_park = self.are_useful and self._may_be_live()
        if now.state in (State.IDLE, State.FAILED) and may_park and not worker.child:
            self._park()
        elif now.state == State.IDLE and self._has_unused_warm_spare():
            worker.kill()  # its imports have seen the rank that it was meant for, which is elsewhere now
        elif self._options.keeps_warm and self._expects_rank() and self._has_started_up():
            worker.children.keep_warm(self._parts.command.argv, needs_room=self._options.warms_if_free)

    def _has_unused_warm_spare(self) -> bool:
        """The peers may tell of a handover before the spare that has taken the rank does."""
        child = self._worker.child
        if child is None or not (child.was_warm and self._worker.is_spare):
            return False
        child.poll()
        return not child.report.session

    def _has_started_up(self) -> bool:
        """Return whether a warm Python would no longer compete with the rank's own start."""
        child = self._worker.child
        trains = child is None or child.step > 0 or not self._options.warms_if_free
        return self._status.timers.in_state_s > (_WARM_AFTER_S if trains else _START_UP_S)

    def _may_be_live(self) -> bool:
        return level_of(self._environ) == LIVE and self._status.level_report.loaded in ("", LIVE)

    def _expects_rank(self) -> bool:
        """Return whether the next restart is likely to start a rank here."""
        now = self._status.now
        may_grow = now.sizes is not None and now.world_size < now.sizes.full_ranks
        return now.state == State.RUNNING or (now.state == State.IDLE and may_grow)

    def _park(self) -> None:
        if not self.parking.begin_attempt():
            return
        with contextlib.suppress(LaunchError, LinkError):
            if not self._status.link.request("node", {}, _ANSWER_S)["cordoned"]:
                replaces = self._status.now.state == State.FAILED
                if router := self._parts.router:
                    self._environ.update(router.begin(self._environ))
                argv, environment = self._parts.command.prepare_spare(replaces=replaces)
                self._worker.start(argv, environment, is_spare=True, replaces=replaces)
