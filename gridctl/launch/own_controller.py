"""The leader's controller, and what the leader asks it. No method raises: it may be down at any moment."""

import contextlib
import math
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from gridctl.errors import GridctlError
from gridctl.launch.election import Silence
from gridctl.launch.parts import Controller
from gridctl.launch.ports import Ports

if TYPE_CHECKING:
    from gridctl.client.api import Client
    from gridctl.launch.progress import ControllerView

_ASK_S, _ANSWER_S = 3.0, 3.0
#: A controller that has answered before and then does not for this long is killed, and started again.
_HUNG_S = 45.0
#: One that has never answered may be reading a long journal, but the user should know.
_STARTING_S = 90.0
#: A round of the leader takes so long while the controller hangs. In a far longer one, the job was suspended.
_ROUND_S = 10.0
_DIGEST_WAIT_S = 10.0
_REMOVE_S = 30.0
_DIGEST_ROWS_MAX = 30
_RECOVERY_S_MAX = 3600.0


class OwnController:
    """Only for the leader's thread, but for `close`."""

    def __init__(self, part: Controller, ports: Ports) -> None:
        self._clock = ports.clock
        self._new_client = ports.controller_client
        self._part = part
        self._answered_s = self._clock.monotonic_s()
        self._unanswered = Silence(ports.clock, _ROUND_S)
        self._unreached = Silence(ports.clock, _ROUND_S)
        self._is_closed = False
        self.url = ""
        self.reachable: int | None = None  #: how many nodes it reaches; None: unknown

    def tend(self) -> str:
        """Keep it running, and return why it protects nothing; "" if it does, or is about to."""
        part, home = self._part, self._part.home
        if not part.is_running:
            self.url = ""
            self.reachable = None
            if home.stopped_file.exists():
                part.stop()
                self._answered_s = self._clock.monotonic_s()
                return "a person has stopped its controller; `gridctl controller start` starts it again"
        if not self._is_closed:
            part.keep_running()
        if part.is_running and (not self.url or self._clock.monotonic_s() - self._answered_s > _ASK_S):
            self._ask_health()
        silent_s = self._unanswered.observe(self._answered_s)
        if self.url and silent_s > _HUNG_S:
            part.stop(wait_s=0.0)
        if part.problem:
            return f"its controller fails ({part.problem}); see {home.log}"
        if silent_s > _STARTING_S:
            return f"its controller does not answer; see {home.log}"
        if self._unreached.observe(None if self.reachable == 0 else self._clock.monotonic_s()) > _STARTING_S:
            return f"its controller reaches no node; see {home.log}"
        return ""

    def forget_failures(self) -> None:
        """Their cause is gone, so it gets a new start, with the usual time for that."""
        if self._part.problem:
            self._part.forget_failures()
            self._answered_s = self._clock.monotonic_s()

    def close(self, wait_s: float = 15.0) -> None:
        self._is_closed = True
        self._part.stop(wait_s)

    def node_states(self) -> dict[str, str]:
        """Return each node's state, such as "ready"; nothing if the controller does not answer."""
        from gridctl.client import routes
        from gridctl.model.fleet import state_of

        with self._client() as client:
            return {node.name: state_of(node) for node in client.request(routes.NODES)}
        return {}

    def heard_nodes(self) -> set[str]:
        """Return the nodes that answer the controller or a runner; none if the controller does not answer."""
        from gridctl.client import routes
        from gridctl.detect.job.lost_nodes import heard_nodes

        with self._client() as client:
            return heard_nodes(client.request(routes.NODES))
        return set()

    def is_recovering(self, job: str) -> bool:
        """Return whether the job does not train, but a spare may yet make it."""
        from gridctl.client import routes

        with self._client() as client:
            state = next((found.state for found in client.request(routes.JOBS) if found.name == job), "")
            has_run = any(run.state == "running" for run in client.request(routes.RUNS))
            has_spare = any(spare.state == "parked" for spare in client.request(routes.SPARES))
            return has_run or state == "resuming" or (state != "training" and has_spare)
        return False

    def may_train_on(self, job: str, node: str) -> bool:
        """Return whether the job has a rank on this node that is not known to be lost."""
        from gridctl.client import routes
        from gridctl.client.queries import fetch_digest
        from gridctl.model.display.digest import RUNNING

        with self._client() as client:
            faults = fetch_digest(client, _RECOVERY_S_MAX).faults
            if any(fault.outcome == RUNNING and node in fault.lost_nodes for fault in faults):
                return False
            ranks = (
                rank for found in client.request(routes.JOBS) if found.name == job for rank in found.ranks
            )
            return any(rank.node == node for rank in ranks)
        return True

    def keep_newest_checkpoint(self, job: str) -> None:
        """Remove the others of a job that has succeeded. Pinned ones stay."""
        from gridctl.client import routes
        from gridctl.model.plans import Gate
        from gridctl.model.recovery.checkpoints import CheckpointRequest

        route = routes.CHECKPOINT_GC
        gate = Gate(who="policy", reason="the job has succeeded", yes=True)
        with self._client() as client:
            request = CheckpointRequest(name=job, keep=1, force=True, gate=gate)
            client.call(route.method, route.target(), route.answer, request, _REMOVE_S)

    def saved_step(self, job: str) -> int | None:
        """Return the step of the job's newest sound checkpoint; 0 if it has none, None if that is unknown."""
        from gridctl.client import routes
        from gridctl.model.recovery.checkpoints import GOOD, CheckpointRequest

        route = routes.CHECKPOINTS
        with self._client() as client:
            request = CheckpointRequest(name=job)
            catalog = client.call(route.method, route.target(), route.answer, request, _ANSWER_S)
            steps = [one.step for one in catalog.checkpoints if one.state in GOOD and not one.abandoned]
            return None if catalog.blind else max(steps, default=0)
        return None

    def look(self, job: str, since_unix_s: float) -> "ControllerView | None":
        """Return the job's state, steps and faults; None if the controller does not answer."""
        if not self.url:
            return None
        from gridctl.client import routes
        from gridctl.client.queries import fetch_digest, stalls_of
        from gridctl.launch.progress import ControllerView

        with self._client() as client:
            digest = fetch_digest(client, self._clock.unix_s() - since_unix_s + 1.0)
            found = next((one for one in client.request(routes.JOBS) if one.name == job), None)
            is_stalled = any(stall.job == job for stall in stalls_of(client))
            return ControllerView(
                self._clock.unix_s(), digest, found, is_stalled, client.request(routes.STEPS, name=job)
            )
        return None

    def digest(self, since_unix_s: float, stopped_job: str) -> list[str]:
        """Return the lines of the ended job's digest; none if the controller does not answer.

        Args:
            stopped_job: its name, unless it has finished.
        """
        from gridctl.client import routes
        from gridctl.notify.digest import after_end, lines, with_silences_cut_short

        until_s = self._clock.monotonic_s() + _DIGEST_WAIT_S
        while (
            not self.url and self._part.is_running and self._clock.monotonic_s() < until_s
        ):  # after a short job
            self._clock.sleep(0.05)
            self._ask_health()
        with self._client() as client:
            digest = client.request(
                routes.DIGEST, last_s=math.ceil(self._clock.unix_s() - since_unix_s + 1.0), ended=1
            )
            digest = with_silences_cut_short(digest, stopped_job) if stopped_job else digest
            summary, _period, *rest = lines(after_end(digest), _DIGEST_ROWS_MAX)
            return [summary, *filter(None, rest)]
        return []

    def _ask_health(self) -> None:
        self.reachable = None
        if not self._part.home.socket.exists():
            return
        with self._client() as client:
            health = client.call("GET", "/v1/health", dict[str, Any], read_s=_ANSWER_S)
            self.url = health["url"]
            self.reachable = health["nodes_reachable"]
            self._answered_s = self._clock.monotonic_s()

    @contextlib.contextmanager
    def _client(self) -> Iterator["Client"]:
        with contextlib.suppress(GridctlError), self._new_client(self._part.home) as client:
            yield client
