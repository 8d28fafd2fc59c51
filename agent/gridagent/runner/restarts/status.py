"""A runner's status, and the three who read it: the controller, the peers and `gridctl launch`."""

import math
from collections.abc import MutableMapping
from typing import Any

from msgspec.structs import replace

from gridagent import wire
from gridagent.common.local.environment import seat_from_environment
from gridagent.job.evidence import blocked_after_s
from gridagent.job.status import shell_status
from gridagent.job.timeouts import FENCE_S, PAUSE_S, SILENCE_S
from gridagent.job.view import State
from gridagent.runner.options import Options, read_sizes
from gridagent.runner.ports import Ports
from gridagent.runner.restarts import levels
from gridagent.runner.restarts.parts import Parts
from gridagent.runner.restarts.peers import Peers
from gridagent.runner.restarts.progress_tracker import ProgressTracker
from gridagent.runner.restarts.timers import Timers
from gridagent.runner.spec import own_gpus
from gridagent.wire.levels import RESTART, LevelReport, level_of
from gridagent.wire.runner import (
    LAUNCHED,
    REPLACES,
    SHUTDOWN_TIMEOUT,
    USES_ALL_RESTARTS,
    End,
    FolderNews,
    Origin,
    PeerReport,
    RunnerStatus,
)

#: The runner's pause while nothing is due. It is a little longer than the time between a rank's own reports,
#: so that those reports are the only wake-ups.
CALM_PAUSE_S = 1.2
_PUBLISH_S = 1.5


class OwnStatus:
    """Only the runner's main thread changes it. The constructor begins to answer the peers.

    Args:
        ports: The runner's.
        parts: The runner's.
        options: The options for restarts.
        first: Gives `job`, `world_size`, `local_rank`, `resumes`, `borrowed` and `attempt`.
    """

    def __init__(self, ports: Ports, parts: Parts, options: Options, first: RunnerStatus) -> None:
        self._ports = ports
        self._parts = parts
        self._clock = ports.clock
        self.now = replace(
            _with_launchers_word(first, options, ports.environ, has_store=bool(parts.store)),
            host=parts.host,
            hold_s=ports.hold_s,
            launched_unix_s=ports.clock.unix_s(),
            origin=Origin(ports.clock.unix_s(), first.resumes),
        )
        self.generation = 0  #: of its rank's `Session`; 0 without one
        self.end: End | None = None  #: the order to exit
        self.timers = Timers(ports.clock, tick_s_max=2 * CALM_PAUSE_S)
        self.progress = ProgressTracker()
        self._published: RunnerStatus | None = None
        self._published_s = 0.0
        self.link = parts.connect(self._hello)
        self.peers = Peers(parts.network, ports.clock, self.for_peers)
        self.peers.world_size = first.world_size
        self.change(port=self.peers.start())

    @property
    def holds_rank(self) -> bool:
        """Whether the runner's process is the rank that its status names."""
        return self.now.rank >= 0 and self._ports.worker.has_rank

    @property
    def level_report(self) -> LevelReport:
        return self.now.level.report if self.now.level else LevelReport()

    @property
    def has_agent(self) -> bool:
        """Whether an agent is connected, or is expected to be.

        The agent of `gridctl launch` may still be starting. If it fails to, the launcher ends the job.
        """
        return self.link.connected.is_set() or LAUNCHED in self._ports.environ

    @property
    def blocked_in_s(self) -> float:
        """In how many seconds the rank counts as blocked, unless it gets on or its job pauses."""
        now_s = self._clock.monotonic_s()
        left_s = blocked_after_s(self._parts.monitor.activity.rhythm_s) - self.progress.apart_s(now_s)
        return max(left_s, FENCE_S - self.progress.since_pause_s(now_s))

    @property
    def who(self) -> str:
        """The subject of its lines in the job's log."""
        holder = f"rank {self.now.rank}" if self.now.rank >= 0 else "a spare"
        return f"{holder} of {self.now.job}"

    def log(self, text: str) -> None:
        self._ports.say(f"{self.who} {text}")

    def change(self, **changes: Any) -> None:
        self.now = replace(self.now, **changes)

    def enter(self, state: State, **changes: Any) -> None:
        self.timers.on_new_state()
        self.change(state=state.value, changed_unix_s=self._clock.unix_s(), awaits_test=False)
        self.change(**changes)
        failed = self.now.failure
        self._parts.state_pipe.tell(state, shell_status(failed.status) if failed else 0)

    def note_suspension(self) -> None:
        """Call it whenever the worker may have been suspended or continued."""
        if (is_suspended := self._ports.worker.is_suspended) != self.now.suspended:
            self.change(suspended=is_suspended)
            self._parts.state_pipe.tell_suspended(is_suspended)

    def exchange_folder_news(self) -> FolderNews | None:
        """Tell the launcher whether the rank may be pausing, and return what it has read in the folder."""
        activity = self._parts.monitor.activity
        apart_s = self.progress.apart_s(self._clock.monotonic_s())
        is_free = self.holds_rank and not (activity.in_collective or activity.stopped_unix_s)
        is_stalled = self._ports.worker.child is not None and self._ports.worker.child.report.stalled
        may_pause = is_free and not is_stalled and PAUSE_S < apart_s < (self.now.hang_s or SILENCE_S)
        self._parts.state_pipe.tell_pause(self.now.world_size if may_pause else 0)
        if (news := self._parts.state_pipe.folder_news()) and news.paused_s:
            self.progress.note_pause(news.paused_s)
        return news

    def for_peers(self) -> PeerReport:
        """Return what the runner tells its peers. Any thread may ask."""
        now = self.now
        return PeerReport(
            self._parts.runner_id,
            now.state,
            now.attempt,
            self.generation,
            self.end,
            self._parts.command.program,
            self.peers.has_lost_spares,
        )

    def publish(self) -> None:
        """Tell the agent, if anything has changed or the last time is long ago."""
        contacts = self.peers.contacts
        status = replace(
            self.now,
            parking=self._ports.worker.is_spare,
            is_stuck=self._ports.worker.is_stuck,
            peers=[replace(contact.peer, excused=contact.excused) for contact in contacts],
            missing={one.peer.node: one.silent_unix_s for one in contacts if one.silent_unix_s},
        )
        if status != self._published or self._clock.monotonic_s() - self._published_s > _PUBLISH_S:
            self._published = status
            self._published_s = self._clock.monotonic_s()
            self.link.send(self._hello())

    def publish_soon(self) -> None:
        """Have the next `publish` send the rank's activity, even if nothing else has changed."""
        self._published_s = -math.inf

    def _hello(self) -> wire.Hello:
        activity = self._parts.monitor.activity_of(self._ports.worker.child)
        paused_unix_s = self._clock.unix_s() - self.progress.since_pause_s(self._clock.monotonic_s())
        activity = replace(
            activity, together_unix_s=self.progress.together_unix_s, paused_unix_s=max(0.0, paused_unix_s)
        )
        status = self._published or replace(self.now, parking=self._ports.worker.is_spare)
        about = self._parts.runner_id, self._ports.process.pid, status.job, status.rank, status.world_size
        roots = self._parts.command.roots
        return wire.Hello("runner", *about, runner=replace(status, activity=activity), roots=roots)


def _with_launchers_word(
    status: RunnerStatus, options: Options, environ: MutableMapping[str, str], *, has_store: bool
) -> RunnerStatus:
    """Return `status` with what the options and the launcher's environment say."""
    sizes = read_sizes(environ)
    node_rank = environ.get("GROUP_RANK", "") if has_store else ""
    has_adapter = "GRIDAGENT_AUTO" in environ and level_of(environ) != RESTART
    has_grace = LAUNCHED in environ and environ.get(SHUTDOWN_TIMEOUT, "").isdecimal()
    return replace(
        status,
        restarts_max=options.restarts_max,
        uses_all_restarts=USES_ALL_RESTARTS in environ,
        grace_s=float(environ[SHUTDOWN_TIMEOUT]) if has_grace else None,
        replaces_pid=int(environ.pop(REPLACES, "0")),
        node_rank=int(node_rank) if node_rank.isdecimal() else -1,
        hang_s=options.hang_s,
        checkpoint_signal=options.checkpoint_signal.name if options.checkpoint_signal else "",
        gpus=own_gpus(environ.get("CUDA_VISIBLE_DEVICES", ""), max(status.local_rank, 0)),
        seat=seat_from_environment(environ),
        level=levels.level_from(environ),
        sizes=sizes and replace(sizes, expects_session=status.resumes or has_adapter),
    )
