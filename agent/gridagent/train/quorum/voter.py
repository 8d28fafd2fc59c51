"""Runs a replica's `QuorumAgreement` on the mesh, so that it votes while the script computes."""

import threading
import time
from collections import deque
from collections.abc import Callable

from gridagent.train.errors import SessionError
from gridagent.train.quorum.agreement import QuorumAgreement, Rules
from gridagent.train.quorum.gradients import combine
from gridagent.train.quorum.mesh import Mesh
from gridagent.train.quorum.messages import Contribution, Decision, Message, Proposal
from gridagent.train.quorum.record import QuorumRecorder

_RECENT_STEPS = 20


class Voter:
    """Lives in the first rank of each replica."""

    def __init__(self, mesh: Mesh, rules: Rules, recorder: QuorumRecorder) -> None:
        self._mesh, self._recorder = mesh, recorder
        self._agreement = QuorumAgreement(mesh.replica, mesh.own.incarnation, rules, combine)
        self._lock = threading.RLock()
        self._progressed, self._due = threading.Condition(self._lock), threading.Condition(self._lock)
        self._means: deque[Proposal] = deque(maxlen=rules.staleness_steps + 2)
        self._recent: deque[Decision] = deque(maxlen=_RECENT_STEPS)
        self._failure: Exception | None = None
        self._closed = False
        self.late_applied = 0
        mesh.listener = self  # before it sends anything: the answer to its first status is sent only once
        threading.Thread(target=self._keep_time, name="gridagent-voter", daemon=True).start()

    # ------------------------------------------------------------------------------ for the training thread

    def reduce(self, own: Contribution, pace_s: float) -> tuple[Decision, bytes] | None:
        """Contribute, and wait for the step's mean. Returns None if the job is too far ahead to have it."""
        agreement, step = self._agreement, own.part.step
        with self._lock:
            self._run(lambda: agreement.contribute(step, own.part.samples, own.payload, pace_s))
            while self._failure is None:
                if mean := next((mean for mean in self._means if mean.decision.step == step), None):
                    return mean.decision, mean.payload
                if max(agreement.slot[0], agreement.committed[0]) > step:
                    return None
                self._progressed.wait(1.0)
        raise SessionError(f"step {step} cannot be agreed on: {self._failure}") from self._failure

    def front(self) -> tuple[int, list[int]]:
        """Return the job's step, and the replicas to ask for its state, the likeliest first."""
        with self._lock:
            agreement = self._agreement
            agreement.reach(agreement.open_step - 1)  # the caller skips to there
            on_time = agreement.accepted.decision.on_time if agreement.accepted else []
            donors = agreement.voters() if agreement.voting else []
            return agreement.open_step, sorted(
                donors, key=lambda r: (r not in on_time, r == agreement.leader)
            )

    def present(self) -> list[int]:
        """Return the replicas that can vote with this one."""
        with self._lock:
            return [self._mesh.replica, *self._agreement.voters()]

    def hung(self) -> list[int]:
        """Return those of them whose script has stopped."""
        with self._lock:
            return self._agreement.hung()

    def late(self) -> list[int]:
        """Return the replicas that have missed most of the recent steps."""
        with self._lock:
            recent = [decision.on_time for decision in self._recent]
            return sorted(r for r in self.present() if 2 * sum(r not in at for at in recent) > _RECENT_STEPS)

    def close(self) -> None:
        with self._lock:
            self._closed = True
            self._recorder.close()

    # ---------------------------------------------------------------------------------------- for the mesh

    def received(self, replica: int, message: Message) -> None:
        self._run(lambda: self._agreement.receive(replica, message, time.monotonic()))

    def heard(self, replica: int) -> None:
        with self._lock:
            self._agreement.heard(replica, time.monotonic())

    def connected(self, replica: int) -> None:
        self._run(lambda: self._agreement.connected(replica))

    def disconnected(self, replica: int) -> None:
        self._run(lambda: self._agreement.disconnected(replica))

    def _keep_time(self) -> None:
        with self._lock:
            while not (self._closed or self._failure):
                self._run(lambda: None)
                self._due.wait(self._agreement.due_s - time.monotonic())

    def _run(self, event: Callable[[], None]) -> None:
        with self._lock:
            if self._closed or self._failure:
                return
            try:
                event()
                self._advance()
            except Exception as error:  # the training thread raises it, and another replica leads
                self._failure = error

    def _advance(self) -> None:
        agreement, due_s = self._agreement, self._agreement.due_s
        for replica, message in agreement.advance(time.monotonic()):
            self._mesh.send(self._mesh.counterparts[replica], message)
        while agreement.learned:
            self._means.append(mean := agreement.learned.pop(0))
            self._recent.append(mean.decision)
            self._recorder.write(mean.decision)
            self.late_applied += len(mean.decision.parts) - len(mean.decision.on_time)
            self._progressed.notify_all()
        if agreement.due_s < due_s:
            self._due.notify()
