"""Write a rank's state every K steps to a file in its node's memory; the agent copies it to the buddy.

Training pauses only for a copy in host memory (`HostCopy`). Hashing, encrypting and sending run beside
the next step. Unless the cadence `overlaps`, that step's update waits for them, so that a job is never more
than K steps past a snapshot that survives the loss of a node.
"""

import contextlib
import errno
import logging
import os
import secrets
import threading
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from io import FileIO
from pathlib import Path
from typing import Any, BinaryIO, Literal

import msgspec

from gridagent import wire
from gridagent.common.host.memory import MemoryClaim, check_snapshot_fits
from gridagent.common.local.agent_link import Link, LinkError
from gridagent.node.checkpoint import snapshot_file
from gridagent.node.checkpoint.rpc import CheckpointError
from gridagent.train.common.costs import CostMeter, Stopwatch, Stored
from gridagent.train.common.guard import ErrorBoundary
from gridagent.train.rank.inventory import StateEntry, StateError, digests
from gridagent.train.rank.own_saves import OwnSaves
from gridagent.train.rank.provenance import provenance
from gridagent.train.rank.runtime import Runtime
from gridagent.train.replication.agreement import Proposal, SnapshotAgreement
from gridagent.train.slots import slot_format
from gridagent.train.slots.overlap import Overlap
from gridagent.train.slots.taking import Slots
from gridagent.train.state.hashes import HashMissing, known_hashes
from gridagent.train.state.shares import SHARES, unpack_shares
from gridagent.train.step.mode import ModeChoice, RankFacts, choose_mode, why_rank_votes
from gridagent.train.transport import partial, splitting
from gridagent.train.transport.encrypted import FRAME_BYTES_MAX, Buffer
from gridagent.train.transport.host_copy import HostCopy, TornError, on_host
from gridagent.train.transport.partial import Head
from gridagent.train.transport.splitting import Split
from gridagent.wire.protection import SLOT, EscrowKey, RecoveryMode, SnapshotKey

_log = logging.getLogger("gridagent.train")
#: An unresponsive agent blocks training for this many seconds, plus one per this many bytes.
_TIMEOUT_S, _TIMEOUT_BYTES_PER_S = 10.0, 50e6
#: The agents that pass a snapshot on work about as much as the thread that stores it.
_WORKERS = 2
#: Until slots have their interval, the ranks meet again after so many steps.
_SETTLING_STEPS = 8


class FileFrames:
    """Length-prefixed frames in a file."""

    def __init__(self, file: BinaryIO, claim: MemoryClaim | None = None) -> None:
        self._file: Any = file
        self._claim = claim or MemoryClaim(0, "")

    def send_pieces(self, pieces: Sequence[Buffer]) -> int:
        size = sum(memoryview(piece).nbytes for piece in pieces)
        self._file.writelines([size.to_bytes(4), *pieces])
        self._claim.filled(size)
        return size

    def receive(self) -> bytearray:
        return bytearray(self._file.read(min(int.from_bytes(self._file.read(4)), FRAME_BYTES_MAX)))

    def receive_pieces(self, outs: Sequence[memoryview]) -> int:
        size = min(int.from_bytes(self._file.read(4)), sum(int(self._file.readinto(out)) for out in outs))
        self._claim.filled(size)
        return size


class Snapshots:
    """A session's snapshots. A failed snapshot is reported, and training continues."""

    def __init__(self, runtime: Runtime, meter: CostMeter, slots: Slots, overlap: Overlap) -> None:
        self.replication: wire.Replication | None = None
        self.last_error = ""  #: why the last snapshot was not stored as configured
        self.own_saves = OwnSaves()
        self.slots = slots
        self._overlap = overlap
        overlap.waits.append(self._wait_for_own_copy)
        self._runtime, self._meter = runtime, meter
        self._folder = Path()
        self._keys = snapshot_file.WriterKeys()
        self._agreement = SnapshotAgreement(runtime)
        self._facts: RankFacts | None = None  #: as of the last step
        self._host_copy: HostCopy[StateEntry] | None = None
        self._storing: threading.Thread | None = None
        self._pause = Stopwatch()  #: what the last snapshot has cost the training thread
        self._tried_generation = (
            self._stored_generation
        ) = -1  #: the generations of the last try and the last success
        #: An error is reported in `last_error`, and the next snapshot is tried all the same.
        self.guard = ErrorBoundary("snapshot", self._set_error, logs=False)
        self._meetings = ErrorBoundary("agreement on snapshots", self._leave_meetings)

    @property
    def are_taken(self) -> bool:
        """Whether the job takes snapshots, and so may go back to one."""
        return self.replication is not None

    @property
    def agreed_mode(self) -> RecoveryMode:
        """The mode in which all ranks run their attempts. Each generation begins with `REPLICA`."""
        agreed = self._agreed_choice()
        return agreed.mode if agreed else RecoveryMode.REPLICA

    @property
    def choice(self) -> ModeChoice | None:
        """How the job recovers now, and why; None until this process has ended a step as its rank."""
        if (facts := self._facts) is None:
            return None
        if not facts.why_no_attempts and (agreed := self._agreed_choice()):
            return agreed
        replication = self.replication
        return choose_mode(replication.cadence if replication else None, facts)

    def _agreed_choice(self) -> ModeChoice | None:
        agreement = self._agreement
        return agreement.choice if agreement.generation == self._runtime.generation else None

    @property
    def is_budgeted(self) -> bool:
        """Whether the job's protection has a budget."""
        return (replication := self.replication) is not None and replication.cadence.is_budgeted

    @property
    def is_resting(self) -> bool:
        """Whether `step_ended` may be left out at this boundary, since it would do nothing."""
        runtime, agreement = self._runtime, self._agreement
        if self._facts is None or agreement.generation != runtime.generation:
            return False
        if not runtime.is_live:
            return True
        order = self.replication
        only_meets = order is not None and order.cadence.goes_back and not self._meetings.failure
        return only_meets and agreement.is_between_meetings

    def replicate(self, args: dict[str, Any]) -> Any:
        """Handle the command `replicate`. Raises `LinkError`."""
        request = msgspec.convert(args, wire.Replication)
        if request.cadence.memory_steps:
            self._folder = _folder(self._runtime.agent, request.series)
        has_slots_buddy = request.buddy and request.cadence.slot_share
        node = self._runtime.agent.request("node", {}, _TIMEOUT_S)["node"] if has_slots_buddy else ""
        self.slots.sending.set_node(node)
        self.replication = request if request.cadence.memory_steps else None
        self._runtime.send_hello()
        return {}

    def step_ended(self, facts: RankFacts, *, is_healthy: bool) -> None:
        """Meet the other ranks, and take a snapshot, if either is due. Runs in the training thread.

        Args:
            facts: those about the rank's steps. Only a rank with attempts survives a failed meeting.
            is_healthy: its loss is as usual. Otherwise the job may need the snapshots that it has.
        """
        runtime, replication = self._runtime, self.replication
        self._facts = facts
        if self._agreement.generation != runtime.generation:
            self._agreement = SnapshotAgreement(runtime)
            self.slots.begin_generation()
        can_meet = not (facts.why_no_attempts or self._meetings.failure)
        needs_meetings = can_meet and replication is not None and replication.cadence.is_budgeted
        takes_part = needs_meetings or self._agreement.has_begun
        with self._meetings:
            if takes_part and self._agreement.is_due(replication.series if replication else ""):
                self._meet(replication if needs_meetings else None, facts, is_healthy=is_healthy)
        if replication is None or (needs_meetings and self._agreement.has_begun):
            return
        if is_healthy and not runtime.step % replication.cadence.memory_steps:
            self.wait_for_copy()
            self._take(replication, is_agreed=False)

    def _meet(self, replication: wire.Replication | None, facts: RankFacts, *, is_healthy: bool) -> None:
        runtime = self._runtime
        cadence = replication.cadence if replication else None
        own = Proposal(False, False, runtime.step + self._agreement.quiet_steps())
        if replication is not None:
            with self.guard:  # the others wait for this rank, even if it has nothing to propose
                every = replication.cadence.memory_steps
                # A new generation has ranks on other nodes, and the ranks' costs are not measured yet.
                is_due = is_healthy and (
                    self._tried_generation != runtime.generation or not runtime.step % every
                )
                if is_due:  # so all have stored the last one before anybody drops the one before
                    self.wait_for_copy()
                facts = replace(
                    facts, has_snapshot=self._stored_generation == runtime.generation and not self.last_error
                )
                next_step = min(own.next_step, (runtime.step // every + 1) * every)
                own = Proposal(is_due, not why_rank_votes(cadence, facts), next_step)
                own = self._with_wishes(own) if is_healthy else own
                own = self._with_slots(own, replication.cadence)
        if (agreed := self._agreement.meet(own)) is None:
            return
        self._agreement.choice = choose_mode(cadence, facts, do_all_agree=agreed.goes_back)
        self.slots.follow_agreement(agreed.slot_steps)
        self.slots.sending.follow_agreement(agreed.sent_steps, agreed.slot_steps)
        if agreed.takes_snapshot and replication is not None:
            self._take(replication, is_agreed=True)

    def _with_wishes(self, own: Proposal) -> Proposal:
        """Add the wish for a snapshot out of turn, and for a meeting after the script's next save.

        Such a snapshot follows the script's save, or checks what one costs. Some scripts save on one rank
        alone. So no rank meets out of turn: it can only ask for an early meeting.
        """
        step = self._runtime.step
        is_ready = self._storing is None or not self._storing.is_alive()
        asks = self.own_saves.is_due(self._meter.costs.snapshot_s, time.monotonic())
        asks = asks or self._meter.asks_for_snapshot()
        soon = step + 1 if asks and not is_ready else self.own_saves.boundary_after_next(step)
        return replace(own, is_ready=is_ready, asks=asks, next_step=min(own.next_step, soon or own.next_step))

    def _with_slots(self, own: Proposal, cadence: wire.Cadence) -> Proposal:
        """Add the steps between slots, and the wish for the snapshot that they follow."""
        slots = self.slots
        steps = slots.wanted_steps(cadence.slot_share, self._meter.usual_step_s)
        if not 0 < steps < cadence.memory_steps:
            return own
        own = replace(own, slot_steps=steps, asks=own.asks or bool(slots.steps and slots.asks_for_basis()))
        own = replace(own, sent_steps=slots.wanted_sent_steps(cadence, self._meter.usual_step_s))
        if slots.is_settling:
            return replace(own, next_step=min(own.next_step, self._runtime.step + _SETTLING_STEPS))
        return own

    def step_aborted(self) -> None:
        """Make sure that a recovery finds only slots that it may use."""
        self.slots.step_aborted()

    def _leave_meetings(self, why: str) -> None:
        """Abort the next step on all ranks, since they may be waiting for this one in a meeting.

        In later generations this rank stays away, so that the job keeps its votes.
        """
        self._runtime.registry.tolerate_failures().fail(
            f"the meeting before step {self._runtime.step}: {why}"
        )

    def _take(self, replication: wire.Replication, *, is_agreed: bool) -> None:
        """Begin a snapshot. If it `is_agreed`, all ranks call this together."""
        runtime = self._runtime
        began_s = time.monotonic()
        self.slots.suspend()
        self.own_saves.note_caught_up(began_s)
        self._meter.snapshot_began()
        taken = wire.Snapshot(replication.series, runtime.rank, runtime.generation, runtime.step)
        if is_agreed:
            self._tried_generation = runtime.generation
        may_split = is_agreed and not runtime.absent
        making_room = threading.Thread(target=self._make_room, args=(taken,), daemon=True)
        self._pause = Stopwatch()
        entries: list[StateEntry] | None = None
        checksums = [secrets.randbits(63) for _ in splitting.CATEGORIES]  # equal to nobody's
        with self._pause:
            with self.guard:
                making_room.start()
                live = self._live_entries()
                if may_split:
                    checksums = splitting.checksums(live)
                entries = live
            # The checksums of each rank, and then its node.
            checksums.append(self.slots.sending.node_number)
            checksums_by_rank = self._agreement.gather(checksums) if may_split else []
        if entries is None:
            return

        def store(copy: HostCopy[StateEntry], split: Split) -> None:
            with self.guard:
                making_room.join()
                self._store(replication, taken, copy, split, began_s)
            copy.is_done.set()  # also after an error, since the next update waits for it

        with self.guard:
            if may_split and not checksums_by_rank:  # the other ranks may count on this one's part
                raise StateError("a rank was lost as the snapshot began")
            with self._pause:
                copy, split = self._copy_own_part(entries, checksums_by_rank)
            storing = threading.Thread(
                target=store, args=(copy, split), name="gridagent-snapshot", daemon=True
            )
            storing.start()
            # Only now, since the next update would wait forever for a thread that has not started.
            self._host_copy = copy
            self._storing = storing
            if self.slots.steps:
                with self._pause:
                    by_rank = dict(enumerate(checksums_by_rank))
                    nodes = {rank: numbers[-1] for rank, numbers in by_rank.items()}
                    stripes = splitting.split_for_slots(entries, runtime.rank, by_rank, nodes)
                    self.slots.take_basis(taken, entries, stripes, provenance(runtime.identity))

    def _live_entries(self) -> list[StateEntry]:
        state = self._runtime.state
        self._runtime.written_files.look()
        file_ends = self._runtime.written_files.save()
        if self.agreed_mode is RecoveryMode.SNAPSHOT:  # the steps have not looked
            state.variables.find_all_changes()
        else:
            state.variables.note_hidden_writes()
        return [*partial.saved_inventory(state), *file_ends]

    def _copy_own_part(
        self, entries: list[StateEntry], checksums_by_rank: list[list[int]]
    ) -> tuple[HostCopy[StateEntry], Split]:
        """Begin to copy the entries that no other rank stores."""
        split = splitting.split(entries, self._runtime.rank, dict(enumerate(checksums_by_rank)))
        elsewhere = set(split.elsewhere)
        own = [entry for entry in entries if entry.name not in elsewhere]
        check_snapshot_fits(sum(entry.nbytes for entry in own), self._folder)
        return HostCopy(own, on_host, "snapshots", overlaps=self._overlap.is_possible()), split

    def wait_for_host_copy(self) -> None:
        """Wait until no snapshot or slot reads the live state any more."""
        self._overlap.wait()

    def _wait_for_own_copy(self) -> None:
        if (copy := self._host_copy) is not None:
            with self._pause:
                copy.is_done.wait()
            self._host_copy = None

    def before_update(self) -> None:
        """Wait for the last snapshot, unless it may overlap further steps."""
        if self._storing is not None and not ((order := self.replication) and order.cadence.overlaps):
            with self.guard:
                self.wait_for_copy()

    def wait_for_copy(self) -> None:
        """Wait until the buddy has the last snapshot, or storing it has failed."""
        if self._storing is not None:
            self._storing.join()
            self._storing = None

    def close(self) -> None:
        """Finish the last snapshot."""
        self.wait_for_copy()

    def _make_room(self, taken: wire.Snapshot) -> None:
        with contextlib.suppress(LinkError):  # the agent also makes room afterwards
            self._runtime.agent.request("room", wire.plain(taken), _TIMEOUT_S)

    def _store(
        self,
        order: wire.Replication,
        taken: wire.Snapshot,
        copy: HostCopy[StateEntry],
        split: Split,
        began_s: float,
    ) -> None:
        """Write the snapshot, and have the agent send it to the buddy. Runs beside training."""
        try:
            entries = copy.finish()
            with (
                _draft(self._runtime.agent, self._folder, taken) as file,
                self._encrypting(file, taken, order) as content,
            ):
                size_bytes = sum(entry.nbytes for entry in entries)
                claim = MemoryClaim(size_bytes, "a snapshot", file.fileno(), is_optional=True)
                began_unix_s = time.time() - (time.monotonic() - began_s)
                size_bytes = _write_and_free(content, taken, entries, claim, split, began_unix_s)
            timeout_s = _TIMEOUT_S + size_bytes / _TIMEOUT_BYTES_PER_S
            self._runtime.agent.request("snapshot", wire.plain(taken), timeout_s)
        except Exception as error:  # memory is full, or the agent or the buddy is gone
            if isinstance(error, TornError):
                self._overlap.rule_out()
            self._set_error(str(error))
            return
        self._stored_generation = taken.epoch
        self._set_error("")
        copy_s = time.monotonic() - began_s
        pause_s = min(copy_s, self._pause.total_s) if order.cadence.overlaps else copy_s
        self._meter.snapshot_ended(
            Stored(pause_s, min(copy_s, pause_s + _WORKERS * time.thread_time()), copy_s)
        )

    def load(self, wanted: wire.Snapshot) -> tuple[Head, dict[str, StateEntry]]:
        """Read and verify the snapshot that the agent has fetched for this rank. Raises `StateError`."""
        try:
            link = self._runtime.agent
            with (
                _open(link, _folder(link, wanted.series), "wanted", wanted) as raw,
                _buffered(raw, "rb") as file,
            ):
                claim = MemoryClaim(os.fstat(raw.fileno()).st_size, "loading it")
                if wanted.tier == SLOT:
                    head, entries = slot_format.read(file, wanted, claim)
                    _check_finite(entries)
                else:
                    head, entries = read(self._decrypting(file), wanted, claim)
            stored = unpack_shares(entries[SHARES].data if SHARES in entries else None)
            # A new process checks its shares once it has installed them.
            if self._runtime.is_owner and stored.keys() != self._runtime.state.shares.ended.keys():
                raise StateError("the job has shrunk or grown since: choose a later step")
            return head, entries
        except (OSError, StateError, CheckpointError, LinkError) as error:
            raise StateError(
                f"rank {wanted.rank}'s snapshot of step {wanted.step} is unusable: {error}"
            ) from error

    def _encrypting(self, file: BinaryIO, taken: wire.Snapshot, order: wire.Replication) -> BinaryIO:
        if not order.escrow:
            return file
        about = SnapshotKey(EscrowKey(order.tenant, order.escrow), taken.name, taken.rank)
        return self._keys.encrypting(file, about)

    def _decrypting(self, file: BinaryIO) -> BinaryIO:
        if (header := snapshot_file.read_header(file)) is None:
            if self.replication and self.replication.is_signed:
                raise CheckpointError("it is not encrypted, so this job has not written it")
            return file
        key = self._keys.key_of(header) or bytes.fromhex(
            self._runtime.agent.request("snapshot_key", {}, _TIMEOUT_S)
        )
        return snapshot_file.decrypting(file, header, key)

    def _set_error(self, last_error: str) -> None:
        if bool(last_error) != bool(self.last_error):
            _log.warning("snapshots of rank %d: %s", self._runtime.rank, last_error or "working again")
            self.last_error = last_error
            self._runtime.send_hello()


def write(
    file: BinaryIO,
    taken: wire.Snapshot,
    entries: list[StateEntry],
    claim: MemoryClaim | None = None,
    split: Split | None = None,
) -> int:
    """Write a snapshot and return the size of its entries in bytes. Raises `OSError`."""
    return _write_and_free(file, taken, list(entries), claim, split or Split(), time.time())


def _write_and_free(
    file: BinaryIO,
    taken: wire.Snapshot,
    entries: list[StateEntry],
    claim: MemoryClaim | None,
    split: Split,
    began_unix_s: float,
) -> int:
    name = _name(taken, is_split=bool(split.sharers))
    quickest = known_hashes()[0]
    head = Head(
        "snapshot",
        taken.step,
        name,
        kept=split.elsewhere,
        digests=digests(entries, quickest),
        sharers=split.sharers,
        hash=quickest,
        t_unix_s=began_unix_s,
    )
    return partial.send_and_free(FileFrames(file, claim), head, entries)


def read(
    file: BinaryIO, wanted: wire.Snapshot, claim: MemoryClaim | None = None
) -> tuple[Head, dict[str, StateEntry]]:
    """Read a snapshot. Raises `StateError` if it is the wrong one, damaged, or of a diverged run."""
    try:
        head = partial.receive(FileFrames(file))
        entries = partial.receive_entries(FileFrames(file, claim), head)
        found = digests(list(entries.values()), head.hash)
    except HashMissing as error:
        raise StateError(str(error)) from error
    except Exception as error:  # whatever damaged bytes lead to
        if isinstance(error, OSError) and error.errno == errno.ENOMEM:
            raise StateError(str(error)) from error
        raise StateError(f"it is damaged: {error}") from error
    if (head.about, head.step) != (_name(wanted, is_split=bool(head.sharers)), wanted.step):
        raise StateError(f"the file holds a different snapshot: {head.about[:80]!r}")
    if found != head.digests:
        raise StateError("its digests differ from those recorded when it was written")
    _check_finite(entries)
    return head, entries


def _check_finite(entries: dict[str, StateEntry]) -> None:
    if name := partial.diverged_entry(entries.values()):
        raise StateError(f"{name} holds NaN or infinity: choose an earlier step")


def _name(snapshot: wire.Snapshot, *, is_split: bool) -> str:
    """An earlier release would take a split snapshot for a whole one. It refuses another name."""
    name = f"series {snapshot.series} rank {snapshot.rank} epoch {snapshot.epoch}"
    return f"split {name}" if is_split else name


def _folder(link: Link, series: str) -> Path:
    return Path(link.request("shelf", {"series": series}, _TIMEOUT_S))


def _open(link: Link, folder: Path, kind: str, snapshot: wire.Snapshot) -> FileIO:
    """Create a rank's `draft`, or take its `wanted` file. Raises `OSError` or `LinkError`."""
    if snapshot.tier == SLOT:  # it is not encrypted, so it lies in no folder
        slot: FileIO = link.request(kind, wire.plain(snapshot), _TIMEOUT_S)
        return slot
    if not os.path.isdir(folder):  # Slurm and containers can give a job its own /dev/shm
        try:
            sent: FileIO = link.request(kind, wire.plain(snapshot), _TIMEOUT_S)
        except LinkError as error:
            raise LinkError(f"this process cannot see {folder}, and got no file from it: {error}") from error
        return sent
    path = folder / f"{snapshot.rank}.{kind}"
    if kind == "draft":
        path.unlink(missing_ok=True)  # a slow agent may still be reading the old file
        return FileIO(path, "x")
    file = FileIO(path)
    path.unlink()
    return file


def _buffered(raw: FileIO, mode: Literal["rb", "wb"]) -> BinaryIO:
    return open(raw.fileno(), mode, closefd=False)


@contextlib.contextmanager
def _draft(link: Link, folder: Path, taken: wire.Snapshot) -> Iterator[BinaryIO]:
    with _open(link, folder, "draft", taken) as raw:
        try:
            with _buffered(raw, "wb") as file:
                yield file
        except Exception:
            raw.truncate(0)  # frees the memory, also where this process cannot delete the file
            raise
