"""A spare takes a rank's state, computes its recorded steps, and repeats them if they differ."""

import threading
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import replace

from gridagent import wire
from gridagent.common.plural import plural
from gridagent.train.common import device
from gridagent.train.data.feeds import Feeds
from gridagent.train.injected import FILE_GUARD
from gridagent.train.proof import comparison, tape
from gridagent.train.proof.comparison import Pass
from gridagent.train.proof.player import Player, Recording
from gridagent.train.rank.inventory import StateEntry, StateError
from gridagent.train.rank.runtime import Runtime
from gridagent.train.rank.small_state import SmallState
from gridagent.train.replication.follower import Follower
from gridagent.train.step.attempt import Attempts
from gridagent.train.step.fsdp import make_eval_reset
from gridagent.train.transport import partial
from gridagent.train.transport.interface import Transport
from gridagent.train.transport.partial import Head
from gridagent.wire.proof import DIFFERS, NOT_CHECKED, STEPS_MIN, TRIES_MAX, Proof, Prove

#: Repeats of a recording that differs.
_REPEATS_MAX = 3
_POLL_S, _INSTALL_S = 0.05, wire.OPERATION_S_MAX
_OWNER_ONLY = "a spare leaves out what the script does only if `session.is_owner`"


@dataclass
class _Case:
    """A rank's state in host memory, and the steps that it took from there."""

    head: Head
    entries: dict[str, StateEntry]
    recording: Recording


@dataclass
class _Pass:
    """A pass that is under way."""

    player: Player
    before: SmallState
    over: threading.Event = field(default_factory=threading.Event)


class ShadowStepRunner:
    """`follow`, `referee` and `pass_on` run in a thread of the link, the rest in the training thread."""

    def __init__(self, runtime: Runtime, feeds: Feeds, attempts: Attempts) -> None:
        #: Of code that a spare does not run, and whose collectives do no harm.
        self.skipped_files: set[str] = set()
        self.held_back = ""  #: what else it does not run, which may explain a difference
        self.asked_if_owner = False
        self.is_following = False
        self._runtime, self._feeds, self._attempts = runtime, feeds, attempts
        self._pass: _Pass | None = None
        self._kept: _Case | None = None
        self._no_recovery = ""

    @property
    def is_playing(self) -> bool:
        return self._pass is not None and self._pass.player.is_playing

    @property
    def is_in_pass(self) -> bool:
        return self._pass is not None

    def stop(self, why: str) -> None:
        """Compare no more of this pass."""
        if self._pass is not None:
            self._pass.player.stop(why)

    def step_ended(self, loss: Any) -> None:
        """Compare a step. After the last, wait as a warm spare does."""
        current = self._pass
        assert current is not None
        current.player.step_ended(loss)
        if current.player.is_playing:
            return
        try:
            current.before.restore()
        except Exception as error:
            self._no_recovery = f"an aborted step cannot be undone: {type(error).__name__}: {error}"
        self._runtime.state.poison()
        self.close()
        self._runtime.mailbox.run_jobs()

    def close(self) -> None:
        """End the pass."""
        current, self._pass = self._pass, None
        if current is not None:
            current.player.stop("training has finished")
            self._runtime.registry.tape = None
            self._attempts.before_step = None
            FILE_GUARD.set_shadow_steps(False)
            current.over.set()

    # ------------------------------------------------------------------------------ threads of the link

    def not_checked(self, why: str) -> Proof:
        """Return the verdict for steps that could not be compared."""
        return Proof(verdict=NOT_CHECKED, text=why)

    def follow(self, order: Prove, transport: Transport) -> Proof:
        """Take a rank's state and steps until they give a verdict. Raises `ChannelError`, `TransferError`."""
        earlier: Proof | None = None
        for tries in range(1, TRIES_MAX + 1):
            case = self._take(order, transport)
            proof, first = self._judge(order, case)
            is_cut_short = proof.verdict == NOT_CHECKED and bool(
                case.recording.end and case.recording.end.may_retry
            )
            # Code that only a rank runs, such as an evaluation, may have been in these steps alone.
            is_doubtful = proof.verdict == DIFFERS and self.asked_if_owner and not (order.keeps or earlier)
            is_wanted = (
                (is_cut_short or is_doubtful) and tries < TRIES_MAX and not self._runtime.startup.failed
            )
            transport.channel.send_value(is_wanted)
            if not is_wanted:
                break
            earlier = proof if is_doubtful else earlier
        self._kept = case if order.keeps and proof.verdict == DIFFERS and case.recording.is_whole else None
        if earlier and proof.verdict != DIFFERS:
            return replace(
                proof, verdict=NOT_CHECKED, text=f"{earlier.text}, but later steps do not: {_OWNER_ONLY}"
            )
        if proof.verdict == DIFFERS and (
            self.held_back or (first.diverged and self.asked_if_owner and not first.differing)
        ):
            return replace(
                proof, verdict=NOT_CHECKED, text=f"{proof.text}, but {self.held_back or _OWNER_ONLY}"
            )
        return proof

    def pass_on(self, transport: Transport) -> Proof:
        """Give the steps that differ to a second spare. Raises `ChannelError`."""
        case, self._kept = self._kept, None
        partial.send_over(
            transport, case.head if case else Head("nothing"), list(case.entries.values()) if case else []
        )
        if case:
            case.recording.send(transport)
            transport.channel.settimeout(None)
        transport.channel.receive_value(None)
        return Proof()

    def referee(self, order: Prove, transport: Transport) -> Proof:
        """Compute the steps in which the rank and the first spare differ. Raises like `follow`."""
        head = partial.receive(transport.channel)
        entries, proof = partial.receive_into(transport, head, {}), Proof()
        if entries:
            proof, _ = self._judge(order, _Case(head, entries, Recording(transport, _bytes_max(entries))))
        transport.channel.send_value(None)
        return proof

    def _take(self, order: Prove, transport: Transport) -> _Case:
        runtime, source = self._runtime, order.members[0]
        status = wire.Following(
            handover=order.handover, job=order.job, rank=source.rank, leader=source.session, standby=False
        )
        runtime.at_boundary(device.synchronize, _INSTALL_S)  # this thread has another stream
        follower, self.is_following = Follower(runtime, self._feeds, transport, status), True
        try:
            farewell = follower.follow()
        finally:
            self.is_following = False
        recording = Recording(transport, _bytes_max(follower.parts))
        with device.selected():
            entries = {name: _on_host(entry) for name, entry in follower.parts.items()}
        return _Case(Head("case", follower.last_header.step, farewell.about), entries, recording)

    def _judge(self, order: Prove, case: _Case) -> tuple[Proof, Pass]:
        self.asked_if_owner = False
        try:
            player = self._play(order, case)
        except StateError as error:
            raise StateError(f"the spare cannot take the rank's state: {error}") from error
        first, repeats, missed = player.result(), list[Pass](), self._runtime.state.variables.missed_lines()
        case.recording.wait_for(lambda: False, 1 << 62)
        while len(repeats) < _REPEATS_MAX and case.recording.is_whole and not self._runtime.startup.failed:
            if not comparison.may_be_noise(first, repeats):
                break
            repeats.append(self._play(order, case).result())
        proof = comparison.judge(first, repeats)
        if self._runtime.startup.failed and not player.stopped and proof.verdict != DIFFERS:
            step = first.first_step + first.steps
            proof = replace(
                proof,
                verdict=DIFFERS,
                text=f"in step {step}, the spare's script ended: {self._runtime.startup.failed}",
                step=step,
            )
        elif first.steps < STEPS_MIN and proof.verdict != DIFFERS:
            proof = replace(
                proof, verdict=NOT_CHECKED, text=f"after {plural(first.steps, 'step')}, {player.stopped}"
            )
        elif proof.verdict == DIFFERS and first.differing and not repeats:
            proof = comparison.without_repeat(proof, first)
        unverified = [*proof.unverified, *missed]
        no_recovery = self._no_recovery if order.recovery else ""
        return replace(proof, unverified=unverified, no_recovery=no_recovery), first

    def _play(self, order: Prove, case: _Case) -> Player:
        """Have the training thread take the state and compute the steps, and wait for that."""
        runtime, state = self._runtime, self._runtime.state

        def begin() -> _Pass:
            settled = partial.copy_into_live(case.entries, partial.residents(state))
            adopted = {
                name: _on_host(entry) for name, entry in settled.items() if entry is case.entries[name]
            }
            partial.install(state, settled | adopted, self._feeds.reopen)
            runtime.take_over(case.head.step)
            before = SmallState(state)
            player = Player(state, case.recording, case.head.step, order.steps, self.skipped_files)
            self._pass = _Pass(player, before)
            self._runtime.registry.tape = player
            FILE_GUARD.set_shadow_steps(True)
            self._attempts.before_step = make_eval_reset(state) if case.head.about else None
            runtime.mailbox.jobs.put(None)
            return self._pass

        current: _Pass = runtime.at_boundary(begin, _INSTALL_S)
        while not (current.over.wait(_POLL_S) or self._runtime.startup.failed):
            pass
        return current.player


def _on_host(entry: StateEntry) -> StateEntry:
    data = entry.data
    return (
        entry
        if isinstance(data, bytes)
        else StateEntry(entry.name, entry.category, data.to("cpu", copy=True))
    )


def _bytes_max(entries: dict[str, StateEntry]) -> int:
    return max(tape.SPARE_BYTES_MIN, 2 * sum(entry.nbytes for entry in entries.values()))
