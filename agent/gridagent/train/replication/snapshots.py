"""Write a rank's state every K steps to a file in its node's memory; the agent copies it to the buddy.

Training pauses only for a copy in host memory (`HostCopy`). Hashing, encrypting and sending run beside
the next step. Unless the cadence `overlaps`, that step's update waits for them, so that a job is never more
than K steps past a snapshot that survives the loss of a node.
"""

import contextlib
import errno
import logging
import math
import os
import secrets
import threading
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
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
from gridagent.train.replication.agreement import Agreement, Proposal
from gridagent.train.slots import slot_format
from gridagent.train.slots.overlap import Overlap
from gridagent.train.slots.taking import Slots
from gridagent.train.state.hashes import HashMissing, known_hashes
from gridagent.train.state.shares import SHARES, unpack_shares
from gridagent.train.transport import partial, splitting
from gridagent.train.transport.encrypted import FRAME_BYTES_MAX, Buffer
from gridagent.train.transport.host_copy import HostCopy, TornError, on_host
from gridagent.train.transport.partial import Head
from gridagent.train.transport.splitting import Split
from gridagent.wire.protection import SLOT, EscrowKey, SnapshotKey

_log = logging.getLogger("gridagent.train")
#: An unresponsive agent blocks training for this many seconds, plus one per this many bytes.
_TIMEOUT_S, _TIMEOUT_BYTES_PER_S = 10.0, 50e6
_ORDER_S = 2.0
#: The agents that pass a snapshot on work about as much as the thread that stores it.
_WORKERS = 2
#: Until slots have their interval, the ranks meet again after so many steps.
_SETTLING_STEPS = 8
#: Without a budget, slots may take this share of the time, or so much of each step.
_SLOT_SHARE, _SLOT_FREE_S = 0.006, 0.02
#: A renewal of their basis finds what slots have missed. Unless snapshots do that, it may take this share.
_RENEWAL_SHARE, _RENEWAL_S_MIN = 0.001, 10.0


@dataclass(frozen=True, slots=True, kw_only=True)
class RankNeeds:
    """What the rest of a session asks of the meetings. See `Proposal`."""

    can_meet: bool  #: only a rank with attempts survives a failed meeting
    needs_each_step: bool
    needs_whole: bool
    waits_for_all: bool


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
        #: For slots alone, from the rank's agent or from a handover. It holds until a controller gives one.
        self.default_order: wire.Replication | None = None
        self._order: wire.Replication | None = None
        self._has_asked_for_order = False
        self.last_error = ""  #: why the last snapshot was not stored as configured
        self.own_saves = OwnSaves()
        self.slots = slots
        self._overlap = overlap
        overlap.waits.append(self._wait_for_own_copy)
        self._runtime, self._meter = runtime, meter
        self._folder = Path()
        self._keys = snapshot_file.WriterKeys()
        self._agreement: Agreement | None = None  #: None until the ranks meet
        self._stripes: Split | None = None  #: of the slots, as the ranks have last agreed
        self._renew_s = 0.0  #: when the basis of the slots is due for renewal
        self._host_copy: HostCopy[StateEntry] | None = None
        self._storing: threading.Thread | None = None
        self._pause = Stopwatch()  #: what the last snapshot has cost the training thread
        self._last_step = -1  #: of the newest snapshot
        self._tried_generation = -1  #: of the last snapshot that all ranks began together
        #: An error is reported in `last_error`, and the next snapshot is tried all the same.
        self.guard = ErrorBoundary("snapshot", self._set_error, logs=False)
        self._meetings = ErrorBoundary("agreement on snapshots", self._leave_meetings)

    @property
    def replication(self) -> wire.Replication | None:
        """The order for the rank's slots and snapshots."""
        return self._order or self.default_order

    @property
    def are_taken(self) -> bool:
        """Whether the rank takes snapshots, besides any slots."""
        return self._order is not None and bool(self._order.cadence.memory_steps)

    @property
    def is_budgeted(self) -> bool:
        """Whether the job's protection has a budget."""
        return self._order is not None and self._order.cadence.is_budgeted

    @property
    def is_meeting(self) -> bool:
        """Whether the rank waits for the others at a boundary."""
        return self._agreement is not None and self._agreement.is_waiting

    @property
    def is_resting(self) -> bool:
        """Whether `step_ended` may be left out at this boundary, since it would do nothing."""
        agreement = self._agreement
        if agreement is None or agreement.generation != self._runtime.generation:
            return not self._runtime.is_live
        return not agreement.is_due and (self.is_budgeted or not self.are_taken)

    def replicate(self, args: dict[str, Any]) -> Any:
        """Handle the command `replicate`. Raises `LinkError`."""
        request = msgspec.convert(args, wire.Replication)
        if request.cadence.memory_steps:
            self._folder = _folder(self._runtime.agent, request.series)
        elif self._order and self.are_taken and request.series == self._order.series:
            return {}  # it only names a buddy, and has been overtaken. An end of snapshots has a new series
        node = self._runtime.agent.request("node", {}, _TIMEOUT_S)["node"] if request.buddy else ""
        self.slots.sending.set_node(node)
        self._order = request
        self._renew_s = 0.0  # stripes may need second holders now
        self._runtime.send_hello()
        return {}

    def step_ended(self, needs: RankNeeds, *, is_healthy: bool) -> None:
        """Meet the other ranks, and take a snapshot, if either is due. Runs in the training thread.

        Args:
            needs: Those of the rank.
            is_healthy: Its loss is as usual. Otherwise the job may need the snapshots that it has.
        """
        runtime, order = self._runtime, self._order
        if needs.can_meet:
            if self._agreement is None or self._agreement.generation != runtime.generation:
                self._agreement = Agreement(runtime)
                self.slots.begin_generation()
            if self._agreement.is_due:
                with self._meetings:
                    self._meet(self._agreement, needs, is_healthy=is_healthy)
        if order is None or not order.cadence.memory_steps or (needs.can_meet and order.cadence.is_budgeted):
            return
        if is_healthy and not runtime.step % order.cadence.memory_steps:
            self.wait_for_copy()
            self._take(order, None)

    def take_slot(self) -> None:
        """Write a slot if one is due. If the state has outgrown the basis, renew that first."""
        slots = self.slots
        had_basis = slots.has_basis
        slots.step_ended()
        if had_basis and slots.asks_for_basis() and self._stripes is not None:
            slots.suspend()
            with slots.guard:
                self._take_basis(self._live_entries(), self._stripes)
            slots.step_ended()

    def leave_boundary(self) -> None:
        """Wait for the other ranks if they have agreed to. A death is then noticed within the attempt."""
        if (agreement := self._agreement) is not None and agreement.agreed.waits_for_all:
            with self._meetings:
                agreement.wait_for_all()

    def _meet(self, agreement: Agreement, needs: RankNeeds, *, is_healthy: bool) -> None:
        order = self._order
        own = Proposal(
            next_step=self._runtime.step + agreement.quiet_steps(),
            token=secrets.randbits(62),
            needs_each_step=needs.needs_each_step,
            needs_whole=needs.needs_whole,
            waits_for_all=needs.waits_for_all,
            has_recorded=agreement.has_recorded,
        )
        with self.guard:  # the others wait for this rank, even if it has nothing to propose
            if order is not None and order.cadence.is_budgeted:
                own = self._with_snapshots(own, order.cadence, is_healthy=is_healthy)
            own = self._with_slots(own, order.cadence if order else wire.Cadence(), is_healthy=is_healthy)
        if (agreed := agreement.meet(own)) is None:
            return
        if self.replication is None:
            self._ask_for_default_order(agreed.token)
        slot_steps = (1 if agreed.needs_each_step else agreed.slot_steps) if agreed.takes_slots else 0
        if order and 0 < order.cadence.memory_steps <= slot_steps and not agreed.needs_each_step:
            slot_steps = 0  # snapshots are as frequent
        self.slots.follow_agreement(slot_steps)
        self.slots.sending.follow_agreement(agreed.sent_steps if agreed.sends_slots else 0, slot_steps)
        if agreed.takes_snapshot and order is not None:
            self._take(order, agreement)
        elif agreed.renews and agreed.takes_slots:
            self._renew_basis(agreement)

    def _ask_for_default_order(self, token: int) -> None:
        self._has_asked_for_order = True
        with contextlib.suppress(LinkError):  # the next meeting tries again
            answer = self._runtime.agent.request("slot_order", {"token": token}, _ORDER_S)
            self.default_order = msgspec.convert(answer, wire.Replication)
            self._runtime.send_hello()

    def _with_snapshots(self, own: Proposal, cadence: wire.Cadence, *, is_healthy: bool) -> Proposal:
        """Add the snapshot that is due, and the boundary of the next."""
        step, every = self._runtime.step, cadence.memory_steps
        # A new generation has ranks on other nodes, and the ranks' costs are not measured yet.
        is_first = self._tried_generation != self._runtime.generation
        is_due = is_healthy and (is_first or not step % every)
        if is_due:  # so all have stored the last one before anybody drops the one before
            self.wait_for_copy()
        next_step = min(own.next_step, (step // every + 1) * every)
        if is_first:  # another rank may not have its order yet
            next_step = min(next_step, step + _SETTLING_STEPS)
        own = replace(own, is_due=is_due, next_step=next_step)
        return self._with_wishes(own) if is_healthy else own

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

    def _with_slots(self, own: Proposal, cadence: wire.Cadence, *, is_healthy: bool) -> Proposal:
        """Add the steps between slots, and the wish for a new basis."""
        slots, step_s = self.slots, self._meter.usual_step_s
        free_s = 0.0 if cadence.slot_share else _SLOT_FREE_S
        cadence = msgspec.structs.replace(cadence, slot_share=cadence.slot_share or _SLOT_SHARE)
        is_refused = self.replication is None and self._has_asked_for_order
        if is_refused or not (steps := slots.wanted_steps(cadence.slot_share, step_s, free_s)):
            return own
        sent_steps = slots.wanted_sent_steps(cadence, step_s)
        own = replace(own, takes_slots=True, slot_steps=steps)
        own = replace(own, sends_slots=bool(sent_steps), sent_steps=sent_steps)
        if 0 < cadence.memory_steps <= steps and not own.needs_each_step:
            return own
        is_stale = time.monotonic() >= self._renew_s
        own = replace(own, renews=is_healthy and (slots.asks_for_basis() or is_stale))
        if slots.is_settling or own.renews:
            return replace(own, next_step=min(own.next_step, self._runtime.step + _SETTLING_STEPS))
        return own

    def has_present_step(self) -> bool:
        """Return whether a slot or a snapshot was taken at this boundary."""
        return self._runtime.step in (self.slots.last_step, self._last_step)

    def step_aborted(self) -> None:
        """Make sure that a recovery finds only slots that it may use."""
        self.slots.step_aborted()

    def _leave_meetings(self, why: str) -> None:
        """Stall all ranks, since they may be waiting for this one in a meeting."""
        self._runtime.registry.tolerate_failures().fail(
            f"the meeting before step {self._runtime.step}: {why}"
        )

    def _renew_basis(self, agreement: Agreement) -> None:
        """Give the slots a new basis, without a snapshot. All ranks call this together."""
        began_s = time.monotonic()
        self.slots.suspend()
        entries, checksums_by_rank = self._read_state(agreement, self.slots.guard)
        if entries is not None:
            self._give_basis(entries, checksums_by_rank, began_s)

    def _read_state(
        self, agreement: Agreement | None, guard: ErrorBoundary
    ) -> tuple[list[StateEntry] | None, list[list[int]]]:
        """Return the rank's whole state, or None after an error; and by rank, what decides on its split.

        That is each rank's checksums, and then its node. With an `agreement`, all ranks call this together.
        """
        may_split = agreement is not None and not (agreement.agreed.needs_whole or self._runtime.absent)
        entries: list[StateEntry] | None = None
        checksums = [secrets.randbits(63) for _ in splitting.CATEGORIES]  # equal to nobody's
        with guard:
            live = self._live_entries()
            if may_split:
                checksums = splitting.checksums(live)
            entries = live
        if agreement is None or not may_split:
            return entries, []
        checksums_by_rank = agreement.gather([*checksums, self.slots.sending.node_number])
        # Without them, the other ranks may count on a part that this one would not store.
        return entries if checksums_by_rank else None, checksums_by_rank

    def _give_basis(
        self, entries: list[StateEntry], checksums_by_rank: list[list[int]], began_s: float
    ) -> None:
        if self.replication is None or not self.slots.steps:
            return
        by_rank = dict(enumerate(checksums_by_rank))
        nodes = {rank: numbers[-1] for rank, numbers in by_rank.items()}
        with self.slots.guard:
            self._stripes = splitting.split_for_slots(entries, self._runtime.rank, by_rank, nodes)
            self._take_basis(entries, self._stripes)
        apart_s = max(_RENEWAL_S_MIN, (time.monotonic() - began_s) / _RENEWAL_SHARE)
        self._renew_s = math.inf if self.is_budgeted else began_s + apart_s

    def _take_basis(self, entries: list[StateEntry], stripes: Split) -> None:
        runtime, order = self._runtime, self.replication
        assert order is not None
        names = {entry.name for entry in entries}
        stripes = replace(stripes, elsewhere=[name for name in stripes.elsewhere if name in names])
        taken = wire.Snapshot(order.series, runtime.rank, runtime.generation, runtime.step)
        self.slots.take_basis(taken, entries, stripes, provenance(runtime.identity))

    def _take(self, replication: wire.Replication, agreement: Agreement | None) -> None:
        """Begin a snapshot. With an `agreement`, all ranks call this, and renew their slots' basis."""
        runtime = self._runtime
        began_s = time.monotonic()
        self._last_step = runtime.step
        self.own_saves.note_caught_up(began_s)
        self._meter.snapshot_began()
        taken = wire.Snapshot(replication.series, runtime.rank, runtime.generation, runtime.step)
        if agreement is not None:
            self._tried_generation = runtime.generation
            self.slots.suspend()
        making_room = threading.Thread(target=self._make_room, args=(taken,), daemon=True)
        self._pause = Stopwatch()
        with self._pause:
            with self.guard:
                making_room.start()
            entries, checksums_by_rank = self._read_state(agreement, self.guard)
        if entries is None:
            return

        def store(copy: HostCopy[StateEntry], split: Split) -> None:
            with self.guard:
                making_room.join()
                self._store(replication, taken, copy, split, began_s)
            copy.is_done.set()  # also after an error, since the next update waits for it

        with self.guard:
            with self._pause:
                copy, split = self._copy_own_part(entries, checksums_by_rank)
            storing = threading.Thread(
                target=store, args=(copy, split), name="gridagent-snapshot", daemon=True
            )
            storing.start()
            # Only now, since the next update would wait forever for a thread that has not started.
            self._host_copy = copy
            self._storing = storing
        if agreement is not None:
            with self._pause:
                self._give_basis(entries, checksums_by_rank, began_s)

    def _live_entries(self) -> list[StateEntry]:
        state = self._runtime.state
        self._runtime.written_files.look()
        file_ends = self._runtime.written_files.save()
        state.variables.find_all_changes()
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
        if self._storing is not None and not ((order := self._order) and order.cadence.overlaps):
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
            is_own = self._runtime.is_owner and wanted.rank == self._runtime.rank
            if is_own and stored.keys() != self._runtime.state.shares.ended.keys():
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
            if self._order and self._order.is_signed:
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
