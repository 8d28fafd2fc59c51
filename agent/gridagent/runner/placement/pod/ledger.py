"""What a pod knows of its Job's training, and when and how it exits. Pure: the caller passes the time.

Pods read each other's `View` and keep the newer of each fact, so no pod is special once training has begun.
"""

from collections.abc import Collection, Iterable, Sequence

import msgspec

from gridagent.common.local.environment import EXIT_LEFT, EXIT_REQUEUE
from gridagent.job.outcome import SILENT_S
from gridagent.runner.placement.pod.layout import Layout

#: News that another process has taken a rank arrives well within this time.
GRACE_S = 10.0
#: Once a job with a range of sizes could begin, it waits this long for more pods, as torchrun does.
LAST_CALL_S = 30.0


class RankRecord(msgspec.Struct, frozen=True, array_like=True, order=True):
    """A rank's latest process. Of two records the greater is the newer."""

    epoch: int = 0
    ended: bool = False
    status: int = 0
    recoverable: bool = False  #: the other ranks wait for a replacement


class Verdict(msgspec.Struct, frozen=True):
    """A pod's exit status, and the reason for its log."""

    status: int
    why: str


class View(msgspec.Struct):
    """What one pod tells the others."""

    job_uid: str
    index: int
    launcher: str  #: a random id; a pod's successor, or its restarted container, has another
    starters: list[str] = []  #: by node rank, the only launchers that may start ranks; []: not begun
    master: str = ""  #: the address of the first of them
    ranks: dict[int, RankRecord] = {}
    beat: int = 0  #: rises while any pod has a rank
    verdict: Verdict | None = None


class Ledger:
    """Keeps one pod's `View`, merges other pods' views into it, and decides when the pod exits.

    The training has not begun while `view.starters` is empty. It then runs until `verdict` returns a result.

    Args:
        layout: The Job's pods and ranks.
        launcher: The id of this pod's launcher.
        hold_s: How long ranks wait for a dead rank's replacement.
        quorum: Whether the job has quorum steps.
    """

    def __init__(self, layout: Layout, launcher: str, hold_s: float, *, quorum: bool = False) -> None:
        self._quorum = quorum  #: the job trains on, and can finish, without a minority of its ranks
        self._layout = layout
        self._silent_s = max(hold_s, SILENT_S)
        self.view = View(layout.job_uid, layout.index, launcher)
        self._answered_s: dict[int, float] = {}
        self._beat_s = 0.0
        self._failing_s: float | None = None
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

    def verdict(self, now_s: float) -> Verdict | None:
        """Return how this pod exits; None while training runs or may run again."""
        own = self.view
        if own.verdict or not own.starters:
            return own.verdict
        records = (own.ranks.get(rank, RankRecord()) for rank in range(self._layout.world_size))
        ended = {rank: record for rank, record in enumerate(records) if record.ended}
        if finished := self._finished(ended, now_s):
            own.verdict = finished
            return finished
        return self._failed(ended, now_s)

    def _finished(self, ended: dict[int, RankRecord], now_s: float) -> Verdict | None:
        """Return the verdict once all ranks have ended, or a quorum has finished and the rest is silent."""
        all_ended = len(ended) == self._layout.world_size
        is_over = all_ended or now_s - self._beat_s > SILENT_S
        finished = sum(not record.status for record in ended.values())
        if self._quorum and is_over and 2 * finished > self._layout.world_size:
            return Verdict(0, "a quorum of the replicas has finished")
        return (_failure(ended) or Verdict(0, "all ranks have finished")) if all_ended else None

    def _failed(self, ended: dict[int, RankRecord], now_s: float) -> Verdict | None:
        """Return the verdict once training has seemed lost for `GRACE_S`.

        Only a verdict of which this pod is sure is shared with the other pods.
        """
        own = self.view
        certain = any(record.status and not record.recoverable for record in ended.values())
        given_up = not self._quorum and any(record.status == EXIT_REQUEUE for record in ended.values())
        if not (certain or given_up or now_s - self._beat_s > self._silent_s):
            self._failing_s = None
            return None
        since_s = self._failing_s = now_s if self._failing_s is None else self._failing_s
        if now_s - since_s < GRACE_S:
            return None
        # A pod that is cut off sees the same, and must not fail a Job that trains on without it.
        in_touch = 1 + sum(answered_s > since_s for answered_s in self._answered_s.values())
        if certain or 2 * in_touch > len(self._layout.hosts):
            own.verdict = _failure(ended) or Verdict(EXIT_REQUEUE, "no pod has a rank any more")
        elif now_s - since_s > SILENT_S:
            return Verdict(EXIT_LEFT, "most pods do not answer, so it is unknown whether training goes on")
        return own.verdict


def _failure(ended: dict[int, RankRecord]) -> Verdict | None:
    """Return the verdict for the failed ranks, or None if no rank has failed.

    It prefers to name a rank that failed by itself over one that gave up waiting for it.
    """
    failed = [(record.status == EXIT_REQUEUE, rank) for rank, record in ended.items() if record.status]
    if not failed:
        return None
    rank = min(failed)[1]
    return Verdict(ended[rank].status, f"rank {rank} exited with status {ended[rank].status}")
