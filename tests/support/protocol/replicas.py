"""Replicas that run the real `QuorumAgreement` over a seeded, simulated network.

Safety is checked at each event.
Links delay, break, and fall silent in one direction. Processes pause, die and are replaced, also while the
old process still runs. Each gradient's payload is unique, so a step shows exactly what it is made of.
"""

import itertools
import random
from collections import Counter, defaultdict, deque

from gridagent.train.quorum.agreement import QuorumAgreement, Rules
from gridagent.train.quorum.messages import Part

TIMEOUT_S = 1.0


def combine(offers):
    payload = b" ".join(offer.payload for offer in offers)
    return payload, payload.decode()


class Process:
    def __init__(self, agreement):
        self.agreement, self.replica = agreement, agreement.replica
        self.step = 0 if agreement.voting else None  #: of its parameters; a replacement has none yet
        self.computing = self.step
        self.offered = self.learned = -1


class Replicas:
    def __init__(self, seed, kind=QuorumAgreement):
        self.random, self.kind = random.Random(seed), kind
        count = self.random.choice((3, 3, 4, 4, 5))
        needed = count // 2 + 1 + (self.random.random() < 0.1)
        self.rules = Rules(count, needed, self.random.choice((0, 0.05)), self.random.randrange(3), TIMEOUT_S)
        self.newest = [Process(kind(replica, 0, self.rules, combine)) for replica in range(count)]
        self.alive = list(self.newest)
        self.links = defaultdict(deque)  #: by sender and receiver
        self.silent = set()  #: links that deliver nothing for now
        self.now_s = 0.0
        self.steps, self.gradients, self.applied = {}, {}, set()
        self.seen = Counter()

    # ------------------------------------------------------------------------------------------ progress

    def run(self, events):
        for _ in range(events):
            ready = [link for link, queue in self.links.items() if queue and link not in self.silent]
            if ready and self.random.random() < 0.85:
                sender, process = link = self.random.choice(ready)
                process.agreement.receive(sender.replica, self.links[link].popleft(), self.now_s)
            else:
                self.now_s += self.random.random() * (0.005 if ready else 0.1)
                self._train(process := self.random.choice(self.alive))
            if self.random.random() < 0.8:  # or it reads on first
                self._advance(process)

    def run_until(self, reached):
        for _ in range(1000):
            if reached():
                return
            self.run(20)
        raise TimeoutError(f"no progress after step {len(self.steps)} under {self.rules}")

    def _train(self, process):
        if process.step is None or process.step < process.agreement.open_step:  # it copies a peer's state
            steps = [peer.step for peer in self.alive if (peer, process) not in self.silent]
            process.step = max((step for step in steps if step is not None), default=None)
        if process.computing is not None:
            part = Part(process.replica, process.computing, self.random.randint(1, 9))
            self.gradients[payload := b"%d" % len(self.gradients)] = part
            process.agreement.contribute(part.step, part.samples, payload, self.random.random() / 5)
            process.offered, process.computing = part.step, None
        elif process.step is not None and process.step > process.offered:
            process.computing = process.step

    def _advance(self, process):
        for replica, message in process.agreement.advance(self.now_s):
            for peer in self.alive:
                if peer.replica == replica:
                    self.links[process, peer].append(message)
        for proposal in process.agreement.learned:
            self._check(proposal.decision, proposal.payload)
            assert proposal.decision.step > process.learned, "a step was learned twice"
            process.learned = proposal.decision.step
            if process.step == process.learned:
                process.step += 1
            self.seen["later leaders"] += proposal.ballot[0] > 0
        process.agreement.learned.clear()

    def _check(self, decision, payload):
        if decision.step in self.steps:
            assert self.steps[decision.step] == (decision, payload), "replicas disagree on a step"
            return
        assert decision.step == len(self.steps), "a step was left out"
        self.steps[decision.step] = decision, payload
        assert decision.parts == [self.gradients[word] for word in payload.split()], "the record is untrue"
        assert len({part.replica for part in decision.parts}) >= self.rules.needed, "no quorum"
        for part in decision.parts:
            assert 0 <= decision.step - part.step <= self.rules.staleness_steps, "a gradient is too old"
            assert (part.replica, part.step) not in self.applied, "a gradient was applied twice"
            self.applied.add((part.replica, part.step))
            self.seen["late gradients"] += part.step < decision.step

    # -------------------------------------------------------------------------------------------- faults

    def disturb(self):
        """Cause one fault, preferably to a leader, or end all silence."""
        leaders = [process for process in self.alive if process.agreement.leader == process.replica]
        one = self.random.choice(self.alive + 3 * leaders)
        other = self.random.choice([process for process in self.alive if process is not one])
        match self.random.choice(("heal", "heal", "mute", "isolate", "split", "break", "wait", "replace")):
            case "heal":
                self.silent.clear()
            case "mute":
                self.silent.add((one, other))
            case "isolate":
                self.split([one])
            case "split":
                self.split([one, other])
            case "break":
                for sender, receiver in ((one, other), (other, one)):
                    self.links[sender, receiver].clear()
                    sender.agreement.disconnected(receiver.replica)
                    sender.agreement.connected(receiver.replica)
            case "wait":
                self.now_s += TIMEOUT_S
            case "replace":
                self.replace(self.random.choice((one, other)).replica)

    def split(self, side):
        self.silent = {(a, b) for a, b in itertools.permutations(self.alive, 2) if (a in side) != (b in side)}

    def kill(self, process):
        """What it has sent may still arrive."""
        self.alive.remove(process)
        for link in [link for link in self.links if link[1] is process]:
            del self.links[link]

    def replace(self, replica):
        """Replace a replica, unless that leaves too few that remember the votes and the parameters."""
        old = self.newest[replica]
        rest = [process for process in self.newest if process is not old and process.agreement.voting]
        if len(rest) <= self.rules.replicas - self.rules.majority:
            return
        if all(process.step is None or process.step < len(self.steps) - 1 for process in rest):
            return
        for process in [process for process in self.alive if process.replica == replica]:
            if process is not old or self.random.random() < 0.5:
                self.kill(process)
        new = Process(self.kind(replica, old.agreement.incarnation + 1, self.rules, combine))
        self.newest[replica] = new
        self.alive.append(new)
        beside = self.random.choice(rest)
        self.silent |= {tuple(new if end is beside else end for end in link) for link in self.silent}
        self.seen["replacements"] += 1

    def heal(self):
        self.silent.clear()
        for process in [process for process in self.alive if process not in self.newest]:
            self.kill(process)
