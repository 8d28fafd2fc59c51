"""What a pod knows of its Job's training. Pure: the caller passes the time.

Pods read each other's `View` and keep the newer of each fact, so no pod is special once training has begun.
"""

import math
from collections.abc import Collection, Iterable, Sequence

import msgspec

from gridagent.job.decision import Decision
from gridagent.job.timeouts import GOSSIP_DELAY_S, RANKS_SILENT_S
from gridagent.job.view import AllRanks, JobView, Pod, RankEnd
from gridagent.runner.placement.pod.layout import Layout
from gridagent.wire.heartbeats import Stop

#: Once a job with a range of sizes could begin, it waits this long for more pods, as torchrun does.
LAST_CALL_S = 30.0


class RankRecord(msgspec.Struct, frozen=True, array_like=True, order=True):
    """A rank's latest process. Of two records the greater is the newer."""

    epoch: int = 0
    ended: bool = False
    status: int = 0
    recoverable: bool = False  #: the other ranks wait for a replacement


class View(msgspec.Struct):
    """What one pod tells the others."""

    job_uid: str
    index: int
    launcher: str  #: a random id; a pod's successor, or its restarted container, has another
    starters: list[str] = []  #: by node rank, the only launchers that may start ranks; []: not begun
    master: str = ""  #: the address of the first of them
    ranks: dict[int, RankRecord] = {}
    beat: int = 0  #: rises while any pod has a rank
    verdict: Stop | None = None  #: the job's end, once some pod is sure of it


class Ledger:
    """Keeps one pod's `View`, merges other pods' views into it, and shows the result to the job core.

    The training has not begun while `view.starters` is empty.

    Args:
        layout: The Job's pods and ranks.
        launcher: The id of this pod's launcher.
        hold_s: How long ranks wait for a dead rank's replacement.
        quorum: Whether the job has quorum steps.
    """

    def __init__(self, layout: Layout, launcher: str, hold_s: float, *, quorum: bool = False) -> None:
        self._quorum = quorum  #: the job trains on, and can finish, without a minority of its ranks
        self._layout = layout
        self._silent_s = max(hold_s, RANKS_SILENT_S)
        self.view = View(layout.job_uid, layout.index, launcher)
        self._answered_s: dict[int, float] = {}
        self._beat_s = 0.0
        self._heard_s: dict[tuple[int, RankRecord], float] = {}  #: when each exit of a rank became known
        self._could_begin_s: float | None = None  #: since when enough pods wait for a smaller size

    @property
    def starts_ranks(self) -> bool:
        return self.view.launcher in self.view.starters

    def merge(self, views: Sequence[View], now_s: float, unscheduled: Collection[int] = ()) -> None:
        """Merge the views that one poll of the other pods returned. Pod 0 may then begin the training.

        `unscheduled` are the pods that have no address, and so cannot be training.
        """
        own = self.view
        for view in (view for view in views if view.starters):
            # A new pod stays out of a failed training: the Job may be starting all pods again.
            failed = view.verdict and view.verdict.status and own.launcher not in view.starters
            if not (own.starters or failed):
                own.starters = view.starters
                own.master = view.master
                self._beat_s = now_s
            if view.starters == own.starters:
                self._answered_s[view.index] = now_s
                own.verdict = own.verdict or view.verdict
                if view.beat > own.beat:
                    own.beat = view.beat
                    self._beat_s = now_s
                for rank, record in view.ranks.items():
                    self.record([rank], record)
        if own.index == 0 and not any(view.starters for view in (own, *views)):
            self._begin({view.index: view.launcher for view in (own, *views)}, unscheduled, now_s)

    def _begin(self, waiting: dict[int, str], unscheduled: Collection[int], now_s: float) -> None:
        """Begin once enough pods wait, and too few are silent to be training by themselves."""
        layout = self._layout
        silent = set(range(len(layout.hosts))) - waiting.keys()
        chosen = list(range(layout.rank_pods))
        if not (waiting.keys() >= set(chosen) and len(silent) < layout.rank_pods):
            chosen = self._choose_fewer(sorted(waiting), len(silent - set(unscheduled)), now_s)
        if chosen:
            self.view.starters = [waiting[index] for index in chosen]
            self.view.master = layout.address
            self._beat_s = now_s

    def _choose_fewer(self, waiting: list[int], silent_count: int, now_s: float) -> list[int]:
        """Return the pods with which a job with a range of sizes begins now; none while it waits."""
        sizes = self._layout.sizes
        count = sizes.nodes_at_start(min(len(waiting), self._layout.rank_pods)) if sizes else 0
        if sizes is None or not count or silent_count >= sizes.nodes_min:
            self._could_begin_s = None
            return []
        if self._could_begin_s is None:
            self._could_begin_s = now_s
        return waiting[:count] if now_s - self._could_begin_s >= LAST_CALL_S else []

    def record(self, ranks: Iterable[int], record: RankRecord) -> None:
        for rank in ranks:
            self.view.ranks[rank] = max(record, self.view.ranks.get(rank, record))

    def beat(self, now_s: float) -> None:
        """Note that this pod has a rank."""
        self.view.beat += 1
        self._beat_s = now_s

    def job_view(self, now_s: float, pod: Pod | None = None) -> JobView:
        """Return all that this pod knows. `pod` is its own part."""
        own = self.view
        if not own.starters:
            return JobView(pod=pod)
        ends = {
            rank: RankEnd(record.status, self._heard_s.setdefault((rank, record), now_s), record.recoverable)
            for rank, record in own.ranks.items()
            if record.ended and rank < self._layout.world_size
        }
        others = (index for index in range(len(self._layout.hosts)) if index != own.index)
        ranks = AllRanks(
            world_size=self._layout.world_size,
            ends=ends,
            alive_s=self._beat_s,
            silent_s=self._silent_s,
            delay_s=GOSSIP_DELAY_S,
            is_quorum=self._quorum,
            answered_s=[self._answered_s.get(index, -math.inf) for index in others],
        )
        return JobView(ordered=own.verdict, ranks=ranks, pod=pod)

    def share(self, decision: Decision) -> None:
        """Have the other pods learn of an end that holds for them too."""
        if decision.is_certain:
            self.view.verdict = decision.stop
