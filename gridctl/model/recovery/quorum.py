"""A job that takes quorum steps: which of its replicas take part, from what all its ranks report. Pure."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from gridagent.common.plural import plural
from gridagent.wire.quorum import QuorumStatus

#: Kinds of incident. The first is notified only once it needs a person.
LEFT_OUT, QUORUM_LOST = "replica_left_out", "quorum_lost"
NOT_IDENTICAL = (
    "quorum steps depend on timing, so the run is not bit-identical to an undisturbed one;"
    " a replay of its record gives the same bits"
)
_Wait = Annotated[float, Meta(ge=0, le=86_400)]


class QuorumPolicy(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What happens to a replica that its job has left out, `[quorum]`."""

    replace: bool = True  #: a spare replaces a dead one without a person, regardless of `auto`
    job_hour: Annotated[int, Meta(ge=0, le=1000)] = 4  #: such tries per job and hour
    silent_s: _Wait = 60.0  #: one whose node does not answer counts as dead after this long
    notify_after_s: _Wait = 600.0  #: how long a replica may be out before somebody is notified


class Quorum(msgspec.Struct, frozen=True, kw_only=True):
    """The replicas of a job."""

    replicas: int
    needed: int
    ranks_per_replica: int = 1
    left_out: list[int] = []  #: replicas that the others do not hear, or that are hung
    hung: list[int] = []  #: of those: they vote, but their script has stopped
    late: list[int] = []  #: replicas that have missed most of the recent steps
    stalled: bool = False  #: no quorum is known to be training
    staleness_steps: int = 0
    record: str = ""
    replaying: bool = False

    @property
    def present(self) -> int:
        return self.replicas - len(self.left_out)

    def replica_of(self, rank: int) -> int:
        return rank // self.ranks_per_replica

    def leaves_out(self, rank: int) -> bool:
        return self.replica_of(rank) in self.left_out

    def facts(self) -> Iterator[tuple[str, str]]:
        """Yield the lines of a job's page."""
        yield "quorum", f"{self.present} of {self.replicas} replicas, {self.needed} needed"
        if self.left_out:
            yield "left out", name_replicas(self.left_out)
        if self.hung:
            yield "hung", f"{name_replicas(self.hung)}: connected, but the script makes no progress"
        if self.late:
            bound = f"applied if at most {plural(self.staleness_steps, 'step')} old"
            fate = bound if self.staleness_steps else "dropped"
            yield "slow", f"{name_replicas(self.late)}; late gradients are {fate}"
        yield "replaying" if self.replaying else "record", self.record
        yield "identical", f"NO: {NOT_IDENTICAL}"


class Voice(NamedTuple):
    """One rank's latest report on the quorum."""

    state: str
    step: int
    status: QuorumStatus


def name_replicas(numbers: Iterable[int]) -> str:
    """Return "replica 1" or "replicas 1, 3"."""
    found = sorted(numbers)
    return f"replica{'s' if len(found) > 1 else ''} {', '.join(map(str, found))}"


def quorum_of(voices: Sequence[Voice]) -> Quorum:
    """Return the view of the side that trains or, if none does, of the largest that waits.

    A frozen process keeps saying that it trains. So a rank is believed only if it is not behind, and has
    left out the replicas that say they are stalled. A stalled rank reports the step that it waits in.
    """
    waiting = [voice for voice in voices if voice.state == "standing"]
    stalled = {voice.status.replica for voice in waiting}
    stalled_at = max((voice.step for voice in waiting), default=0)
    training = [
        voice
        for voice in voices
        if voice.state in ("training", "finished")
        and voice.step >= stalled_at - 1
        and (voice.step > stalled_at or stalled <= set(voice.status.left_out))
    ]
    if waiting and not training:
        view = min(waiting, key=lambda voice: len(voice.status.left_out)).status
    else:
        view = max(training or voices, key=lambda voice: (voice.step, len(voice.status.left_out))).status
    finished = {voice.status.replica for voice in voices if voice.state == "finished"}
    # Of a replica's ranks, only the first knows who is late or hung.
    siblings = [voice.status for voice in voices if voice.status.replica == view.replica]
    hung = {n for status in siblings for n in status.hung}
    left_out = {n for n in (*view.left_out, *hung) if 0 <= n < view.replicas} - finished
    return Quorum(
        replicas=view.replicas,
        needed=view.needed,
        ranks_per_replica=max(1, view.ranks_per_replica),
        left_out=sorted(left_out),
        hung=sorted(hung & left_out),
        late=sorted({n for status in siblings for n in status.late} - {*view.left_out, *hung}),
        stalled=bool(waiting) and not training,
        staleness_steps=view.staleness_steps,
        record=view.record,
        replaying=view.replaying,
    )


def job_state(quorum: Quorum, voices: Sequence[Voice]) -> str:
    """Return `Job.state`. A job trains as long as its quorum does."""
    if quorum.stalled:
        return "standing"
    states = {voice.state for voice in voices if voice.status.replica not in quorum.left_out}
    down = {voice.status.replica for voice in voices if voice.state == "lost"}.union(quorum.left_out)
    if "finished" in states:
        return "training" if "training" in states else "finished"
    return (
        "training" if "training" in states and quorum.replicas - len(down) >= quorum.needed else "incomplete"
    )
