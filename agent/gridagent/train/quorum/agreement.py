"""Agreement on who takes part in each step. Pure: time is passed in, and messages are returned.

It is Multi-Paxos with one step in flight. A replica keeps only its highest ballot and highest proposal, and
both only rise, so every message can be sent again. A proposal carries the mean gradient: once a majority
holds it, the step survives the death of the leader and of any contributor.

A replacement has forgotten its predecessor's votes. It votes only when it has taken over the ballots and
proposals of enough replicas to meet every majority, and these ignore the predecessor from then on (the crash
vectors of Michael, Ports, Sharma and Szekeres, "Recovering Shared Objects Without Stable Storage", 2017).

Links keep the order of messages, and may lose any that were sent before `connected`.
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from msgspec.structs import replace

from gridagent.train.quorum.messages import (
    FIRST_BALLOT,
    NO_SLOT,
    Contribution,
    Decision,
    Message,
    Part,
    Proposal,
    Slot,
    Status,
)

#: Returns the payload of the mean, and its digest. The first contribution is on time.
Combine = Callable[[list[Contribution]], tuple[bytes, str]]
#: A script is not hung before the fastest replica could have computed this many gradients.
_HANG_STEPS = 10


@dataclass(frozen=True)
class Rules:
    """See `QuorumSettings`."""

    replicas: int
    needed: int
    grace_s: float
    staleness_steps: int
    timeout_s: float
    hang_s: float = math.inf

    @property
    def majority(self) -> int:
        return self.replicas // 2 + 1

    @property
    def heartbeat_s(self) -> float:
        return min(0.5, self.timeout_s / 5)


class QuorumAgreement:
    """One replica's part. Call `advance` after each event, and at `due_s`."""

    def __init__(self, replica: int, incarnation: int, rules: Rules, combine: Combine) -> None:
        self.replica, self.incarnation, self.rules, self._combine = replica, incarnation, rules, combine
        self.incarnations = [incarnation if other == replica else 0 for other in range(rules.replicas)]
        self.voting = incarnation == 0
        self.promised = FIRST_BALLOT
        self.accepted: Proposal | None = None
        self.committed = NO_SLOT
        self.learned: list[Proposal] = []  #: committed, in order, perhaps with gaps; the caller empties it
        self.pace_s = 0.0 if self.voting else math.inf
        self.due_s = 0.0
        self._previous: Proposal | None = None  #: the next proposal may overtake the news of its commit
        self._learned_step = -1
        self._statuses: dict[int, Status] = {}
        self._heard_s: dict[int, float] = {}
        self._offers: dict[tuple[int, int], Contribution] = {}  #: by replica and step
        self._sent_status: dict[int, tuple[Status, float]] = {}
        self._sent_slot: dict[int, Slot] = {}
        self._sent_step: dict[int, int] = {}
        self._opened_s = 0.0  #: when the last step was committed
        self._quorum_s = self._leaderless_s = self._behind_s = math.inf  #: since when
        self._reached_step, self._is_hung = -1, False

    # ------------------------------------------------------------------------------------------ events

    def contribute(self, step: int, samples: int, payload: bytes, pace_s: float = 0.0) -> None:
        """Offer this replica's gradient, computed with the parameters of `step`."""
        self._offers[self.replica, step] = Contribution(Part(self.replica, step, samples), payload)
        self.pace_s = pace_s
        self.reach(step)

    def reach(self, step: int) -> None:
        """Note that the script is alive, and owes no gradient up to `step`."""
        self._reached_step, self._behind_s = max(self._reached_step, step), math.inf

    def receive(self, sender: int, message: Message, now_s: float) -> None:
        """Take a message from another replica."""
        if isinstance(message, Contribution):
            self._offers.setdefault((message.part.replica, message.part.step), message)
        elif isinstance(message, Proposal):
            self._accept(message)
        elif message.incarnations[sender] >= self.incarnations[sender]:
            for replica, incarnation in enumerate(message.incarnations):
                if incarnation > self.incarnations[replica]:
                    self.incarnations[replica] = incarnation
                    self._statuses.pop(replica, None)
                    self.disconnected(replica)
                    self.connected(replica)
            self._statuses[sender], self._heard_s[sender] = message, now_s
            self.promised = max(self.promised, message.promised)
            self._commit(message.committed, now_s)

    def heard(self, peer: int, now_s: float) -> None:
        """Note a sign of life, such as a piece of a message that holds up the heartbeats."""
        if peer in self._heard_s:
            self._heard_s[peer] = now_s

    def connected(self, peer: int) -> None:
        """Note a new link to `peer`: what was sent before may be lost."""
        for sent in (self._sent_status, self._sent_slot, self._sent_step):
            sent.pop(peer, None)

    def disconnected(self, peer: int) -> None:
        """Leave `peer` out without waiting for the timeout."""
        self._heard_s.pop(peer, None)

    def advance(self, now_s: float) -> list[tuple[int, Message]]:
        """Do what is due, and return the messages to send, each with its receiver."""
        self.due_s = now_s + self.rules.heartbeat_s / 2
        if self.replaced:
            return []
        self._heard_s = {p: at_s for p, at_s in self._heard_s.items() if now_s - at_s < self.rules.timeout_s}
        if not self.voting:
            self.voting = len(self._absorbed()) > self.rules.replicas - self.rules.majority
        self._offers = {key: offer for key, offer in self._offers.items() if self._is_usable(offer.part)}
        self._campaign(now_s)
        if self.leader == self.replica:
            self._lead(now_s)
        self._learn()
        self._watch_script(now_s)
        status = self._status()
        peers = (peer for peer in range(self.rules.replicas) if peer != self.replica)
        return [(peer, message) for peer in peers for message in self._owed(peer, status, now_s)]

    # ------------------------------------------------------------------------------------ what it knows

    @property
    def replaced(self) -> bool:
        """Whether a newer process is this replica now."""
        return self.incarnations[self.replica] > self.incarnation

    @property
    def slot(self) -> Slot:
        return self.accepted.slot if self.accepted else NO_SLOT

    @property
    def open_step(self) -> int:
        """The first step that is not known to be committed."""
        return max(self.committed[0] + 1, self.slot[0])

    @property
    def leader(self) -> int | None:
        """The replica of the highest ballot, unless its process was replaced."""
        _, replica, incarnation = self.promised
        return replica if self.incarnations[replica] == incarnation else None

    def voters(self) -> list[int]:
        """Return the other voting replicas that this one hears and is heard by."""
        heard = ((peer, self._statuses[peer]) for peer in sorted(self._heard_s))
        return [peer for peer, status in heard if status.voting and self.replica in status.hears]

    def hung(self) -> list[int]:
        """Return the replicas that still vote, but whose script has stopped."""
        return sorted(
            ([self.replica] if self._is_hung else []) + [p for p in self.voters() if self._statuses[p].hung]
        )

    def _absorbed(self) -> list[Status]:
        """Return the statuses of the voters that know of this process and hold no higher proposal."""
        return [
            status
            for status in self._statuses.values()
            if status.voting
            and status.incarnations[self.replica] == self.incarnation
            and status.accepted <= self.slot
        ]

    def _is_leaderless(self) -> bool:
        if (leader := self.leader) == self.replica:
            return len(self.voters()) + 1 < self.rules.needed
        return leader is None or leader not in self.voters() or self._statuses[leader].leaderless

    def _is_usable(self, part: Part) -> bool:
        if self.accepted and self.slot == self.committed and part.step <= self.accepted.applied[part.replica]:
            return False
        return part.step >= self.open_step - self.rules.staleness_steps

    # -------------------------------------------------------------------------------------- what it does

    def _accept(self, proposal: Proposal) -> None:
        # Under a higher promise this is no vote, but only passes on what a leader must know.
        self.promised = max(self.promised, proposal.ballot)
        if proposal.slot > self.slot:
            self._learn()
            self._previous, self.accepted = self.accepted, proposal

    def _commit(self, slot: Slot, now_s: float) -> None:
        if slot > self.committed:
            self.committed, self._opened_s, self._quorum_s = slot, now_s, math.inf
            self._learn()

    def _learn(self) -> None:
        step = self.committed[0]
        for held in (self._previous, self.accepted):
            # Whatever a higher ballot proposes for a committed step is the same.
            if held and held.decision.step == step > self._learned_step and held.slot >= self.committed:
                self.learned.append(held)
                self._learned_step, self._previous = step, None

    def _watch_script(self, now_s: float) -> None:
        """Only time behind another replica counts: a pause that all take, such as an evaluation, does not."""
        others = [self._statuses[peer] for peer in self.voters()]
        front = max([self.committed[0], *(status.reached_step for status in others)])
        self._behind_s = min(self._behind_s, now_s) if self._reached_step < front else math.inf
        paces_s = (self.pace_s, *(status.pace_s for status in others))
        fastest_s = min((pace_s for pace_s in paces_s if 0 < pace_s < math.inf), default=0.0)
        self._is_hung = now_s - self._behind_s > max(self.rules.hang_s, _HANG_STEPS * fastest_s)

    def _campaign(self, now_s: float) -> None:
        """Open a ballot if a majority has no leader. The replicas take turns, so that one usually does."""
        voters = self.voters()
        others = [peer for peer in voters if self._statuses[peer].leaderless]
        can_lead = len(others) + 1 >= self.rules.majority and len(voters) + 1 >= self.rules.needed
        if not (self.voting and can_lead and self._is_leaderless()):
            self._leaderless_s = math.inf
            return
        self._leaderless_s = min(self._leaderless_s, now_s)
        if now_s >= self._leaderless_s + self.rules.heartbeat_s * sum(peer < self.replica for peer in others):
            self.promised = (self.promised[0] + 1, self.replica, self.incarnation)

    def _lead(self, now_s: float) -> None:
        followers = [status for status in self._absorbed() if status.promised == self.promised]
        if len(followers) + 1 < self.rules.majority:
            return
        if self.accepted and self.accepted.ballot != self.promised:  # it may have been committed
            self._accept(replace(self.accepted, ballot=self.promised))
        if sum(status.accepted == self.slot for status in followers) + 1 >= self.rules.majority:
            self._commit(self.slot, now_s)
        if self.committed == self.slot and self._offers:
            # A script that has loaded a checkpoint does not begin with step 0.
            step = self.open_step if self.accepted else max(step for _, step in self._offers)
            if self._is_complete(step, now_s):
                self._propose(step)

    def _is_complete(self, step: int, now_s: float) -> bool:
        on_time = {replica for replica, at in self._offers if at == step}
        if len(on_time) < self.rules.needed:
            return False
        self._quorum_s = min(self._quorum_s, now_s)
        closes_s = self._quorum_s + self.rules.grace_s
        paces_s = {peer: self._statuses[peer].pace_s for peer in self.voters()} | {self.replica: self.pace_s}
        # Waiting for a replica that cannot be done in time would cost every step the whole window.
        expected = {replica for replica, pace_s in paces_s.items() if self._opened_s + pace_s <= closes_s}
        if now_s >= closes_s or expected <= on_time:
            return True
        self.due_s = min(self.due_s, closes_s)
        return False

    def _propose(self, step: int) -> None:
        offers = [o for o in self._offers.values() if o.part.step <= step and self._is_usable(o.part)]
        offers.sort(key=lambda offer: (-offer.part.step, offer.part.replica))
        applied = list(self.accepted.applied) if self.accepted else [-1] * self.rules.replicas
        for offer in reversed(offers):
            applied[offer.part.replica] = offer.part.step
        payload, digest = self._combine(offers)
        decision = Decision(step, [offer.part for offer in offers], digest)
        self._accept(Proposal(self.promised, decision, applied, payload))

    # ------------------------------------------------------------------------------------- what it sends

    def _status(self) -> Status:
        return Status(
            list(self.incarnations),
            self.voting,
            self.promised,
            sorted(self._heard_s),
            self._is_leaderless(),
            self.slot,
            self.committed,
            self.pace_s,
            self._reached_step,
            self._is_hung,
        )

    def _owed(self, peer: int, status: Status, now_s: float) -> Iterator[Message]:
        theirs = self._statuses[peer] if peer in self._heard_s else None
        # Otherwise progress waits for the heartbeat, so that a step takes O(n) messages.
        is_close = theirs is not None and (self.leader in (peer, self.replica) or not theirs.voting)
        if theirs and is_close and self.accepted:
            is_author = self.accepted.ballot[1:] == (peer, self.incarnations[peer])
            if self.slot > max(theirs.accepted, self._sent_slot.get(peer, NO_SLOT)) and not is_author:
                self._sent_slot[peer] = self.slot
                yield self.accepted
        last, sent_s = self._sent_status.get(peer, (None, -math.inf))
        if last and not is_close:
            last = replace(
                last,
                accepted=status.accepted,
                committed=status.committed,
                pace_s=status.pace_s,
                reached_step=status.reached_step,
            )
        if last != status or now_s - sent_s >= self.rules.heartbeat_s:
            self._sent_status[peer] = (status, now_s)
            yield status
        for replica, step in sorted(self._offers) if theirs and peer == self.leader else ():
            if replica == self.replica and step > self._sent_step.get(peer, -1):
                self._sent_step[peer] = step
                yield self._offers[replica, step]
