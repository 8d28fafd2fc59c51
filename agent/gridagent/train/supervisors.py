"""Report to the runner that a launcher has started for a rank, from whichever process has that rank.

`runner/placement/launcher.py` has the runner's side. Such a runner is called the rank's supervisor here.
Every process knows all supervisors: the first ranks exchange them in the job's store, and each later
generation's store passes them on. So a spare finds its supervisor even if the rank's last node is dead.
All of this runs in a background thread, never during a pause.
"""

import atexit
import contextlib
import os
import threading
import time
from collections.abc import Callable

import msgspec
from torch.distributed import Store, distributed_c10d

from gridagent.job.status import EXIT_REQUEUE
from gridagent.runner.placement.detect import SUPERVISED
from gridagent.runner.placement.exit_barrier import check_in
from gridagent.runner.placement.notices import CONTACT, TIMEOUT_S, Contact, Holding, send
from gridagent.runner.reports import RankReport, keep_reporting
from gridagent.train.rank.runtime import Runtime

_KEY = "gridagent/supervisors"
_COUNT, _FIRST = f"{_KEY}/count", f"{_KEY}/first"
_POLL_S, _HEARTBEAT_S = 0.1, 2.0


class Reporter:
    """Sends this process's notices to the supervisors. Does nothing in a job that has none."""

    def __init__(self) -> None:
        self._runtime: Runtime | None = None
        self._ranks: Callable[[], list[int]] = list
        self._recoverable: Callable[[], bool] = bool
        self._contacts: list[Contact] = []
        self._shared_generation = -1
        self._replica: ReplicaReporter | None = None
        self._sent: dict[int, tuple[Holding, float]] = {}
        self._lock, self._stopped = threading.Lock(), threading.Event()
        self._thread = threading.Thread(target=self._run, name="gridagent-supervisors", daemon=True)

    def start(
        self, runtime: Runtime, ranks: Callable[[], list[int]], recoverable: Callable[[], bool]
    ) -> None:
        """Start reporting on the `ranks` whose batches this process computes."""
        supervised = SUPERVISED if runtime.spare else CONTACT
        if supervised not in os.environ:
            return
        is_first = self._runtime is None
        self._runtime, self._ranks, self._recoverable = runtime, ranks, recoverable
        if runtime.spare is None and is_first:
            store = distributed_c10d._get_default_store()
            store.set(f"{_KEY}/{runtime.rank}", os.environ[CONTACT])
            store.add(_COUNT, 1)
        if self._thread.ident is None:
            self._thread.start()
            atexit.register(self._at_exit)

    def start_replica(self, runtime: Runtime, incarnation: int, contacts: list[str]) -> None:
        """Start reporting on a rank of a quorum job, which has no store to find the supervisors in."""
        rank, session = runtime.rank, runtime.identity.session_id
        keep_reporting(lambda: RankReport([rank], incarnation, True, session))
        self._replica = ReplicaReporter(rank, incarnation, contacts)

    def finish(self, status: int) -> None:
        """Report the exit status of a process that no supervisor has started, if it has a rank."""
        if self._replica:
            self._replica.finish(status)
        runtime = self._runtime
        if runtime is not None and runtime.is_owner and not runtime.frozen:
            self._stop()
            self._report(runtime, EXIT_REQUEUE if runtime.leaving else status)

    def _at_exit(self) -> None:
        self._stop()  # a thread that is inside torch as Python ends aborts the process
        runtime, launchers = self._runtime, len({contact.node_rank for contact in self._contacts})
        for rank in self._ranks() if runtime and runtime.is_owner and launchers else []:
            if runtime and _is_moved(runtime, rank) and rank not in self._sent:  # its supervisor is gone
                with contextlib.suppress(RuntimeError):  # the store is gone too, so no launcher is waiting
                    if store := self._contacts[rank].store:
                        check_in(store, self._contacts[rank].node_rank, launchers)

    def _stop(self) -> None:
        self._stopped.set()
        self._thread.join(2 * TIMEOUT_S)

    def _run(self) -> None:
        while not self._stopped.wait(_POLL_S):
            if self._runtime is not None and (self._runtime.is_owner or self._runtime.spare is None):
                self._report(self._runtime)

    def _report(self, runtime: Runtime, status: int | None = None) -> None:
        # The store may be gone with a dead rank or the process group; the next generation has a new one.
        with contextlib.suppress(RuntimeError, ValueError):
            if self._shared_generation != (generation := runtime.generation) and self._exchange(runtime):
                self._shared_generation = generation
        recoverable = self._recoverable()
        for rank in self._ranks() if self._contacts else []:
            notice = Holding(
                runtime.generation, _is_moved(runtime, rank), recoverable, status, rank != runtime.rank
            )
            last, sent_s = self._sent.get(rank, (None, 0.0))
            if notice == last and not (notice.moved and time.monotonic() - sent_s > _HEARTBEAT_S):
                continue
            peers = [] if last or notice.moved else self._contacts
            if send(self._contacts[rank], msgspec.structs.replace(notice, peers=peers)) is not None:
                self._sent[rank] = (notice, time.monotonic())
            else:
                self._sent.pop(rank, None)
                self._stopped.wait(_HEARTBEAT_S)

    def _exchange(self, runtime: Runtime) -> bool:
        """Read the supervisors from the generation's store, or publish them there. Never waits for a key."""
        store = distributed_c10d._get_default_store()
        if self._contacts:
            if not store.check([_KEY]):
                store.set(_KEY, msgspec.json.encode(self._contacts).decode())
        elif runtime.stores and store.check([_KEY]):
            self._contacts = msgspec.json.decode(store.get(_KEY), type=list[Contact])
        # Wait for the first step: until then, a store that outlives torchrun's restarts has stale entries.
        elif not runtime.stores and runtime.step > 0:
            self._contacts = _first_contacts(store, runtime.world_size)
        return bool(self._contacts)


def _first_contacts(store: Store, ranks: int) -> list[Contact]:
    """Return the first generation's supervisors, or []. Whoever reads all keys first spares the others."""
    if (count := store.add(_COUNT, 0)) < ranks:
        return []
    listed = f"{_FIRST}/{count}"  # a restart raises the count
    if not store.check([listed]):
        keys = [f"{_KEY}/{rank}" for rank in range(ranks)]
        if not store.check(keys):
            return []
        store.set(listed, f"[{b','.join(store.multi_get(keys)).decode()}]")
    return msgspec.json.decode(store.get(listed), type=list[Contact])


def _is_moved(runtime: Runtime, rank: int) -> bool:
    return runtime.spare is not None or rank != runtime.rank


REPORTER = Reporter()


class ReplicaReporter:
    """Tells the launcher that a rank of a quorum job lives, so that a dead replica does not end the job.

    `contacts` has each rank's supervisor as JSON, or "". An incarnation stands for a generation.
    """

    def __init__(self, rank: int, incarnation: int, contacts: list[str]) -> None:
        peers = [msgspec.json.decode(text, type=Contact) for text in contacts] if all(contacts) else []
        self._supervisor = peers[rank] if peers else None
        moved = incarnation > 0
        self._notice = Holding(incarnation, moved, True, peers=[] if moved else peers, quorum=True)
        self._lock = threading.Lock()
        if peers and not self._send():
            threading.Thread(target=self._repeat, name="gridagent-supervisors", daemon=True).start()

    def finish(self, status: int) -> None:
        """Report the exit status, which the supervisor sees only of its own child."""
        self._notice = msgspec.structs.replace(self._notice, status=status)
        self._send()

    def _send(self) -> bool:
        """Return whether the supervisor needs no further notice."""
        with self._lock:
            answer = send(self._supervisor, self._notice) if self._supervisor else None
        return answer is not None and not self._notice.moved

    def _repeat(self) -> None:
        while not self._send():
            time.sleep(_HEARTBEAT_S)
