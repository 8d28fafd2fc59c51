"""spare.offer and spare.lend: start a spare for any user's job, on a GPU that a process of the pool holds.

The pool's process never runs a job's code, and a lent spare serves one job.
"""

import asyncio
import contextlib
import os
import secrets
import signal
import subprocess
import sys
import time
from typing import Any

import msgspec
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from msgspec.structs import replace

from gridagent.common.home import AgentConfig, Home
from gridagent.common.identity import write_file
from gridagent.common.local import surroundings
from gridagent.common.local.environment import TASK
from gridagent.errors import OpFailed, Refused
from gridagent.node.checkpoint import keys
from gridagent.node.checkpoint.rpc import CheckpointError
from gridagent.node.exits import process
from gridagent.node.ops import arguments
from gridagent.node.ops.handover import target_session
from gridagent.node.ops.spares import SparePark
from gridagent.node.sessions.server import Sessions
from gridagent.node.sessions.state import Session
from gridagent.node.users.rights import guest_uid, is_guest
from gridagent.node.users.start_as import Start
from gridagent.node.users.untrusted import send_signal
from gridagent.wire import OpRequest, RankStatus, SpareStatus, uid_in
from gridagent.wire.loans import Lend, Surroundings, purpose_of

KINDS = ("spare.offer", "spare.lend")
_OFFERS_MAX, _ASK_S = 64, 10.0
#: From the end of the pool's process until SIGKILL for the spare, as Slurm's default KillWait.
_KILL_WAIT_S = 30.0


class _Loan(msgspec.Struct, frozen=True):
    job: str
    guest: int | None
    pid: int
    identity: str


class _Pool(msgspec.Struct, frozen=True):
    """The reply of the pool's process to the command `pool`."""

    variables: dict[str, str]
    limits_max: dict[int, int]


class Loans:
    """Kept in a file, so that a new agent lends no GPU twice."""

    def __init__(self, home: Home, config: AgentConfig, sessions: Sessions, park: SparePark) -> None:
        self._home, self._pool_user, self._sessions, self._park = home, config.pool_user, sessions, park
        self._file = home.root / "loans.json"
        self._offers: dict[str, X25519PrivateKey] = {}
        self._loans: dict[str, _Loan] = {}  #: by the session of the pool's process
        self._starting: set[str] = set()
        self._orphaned_s: dict[str, float] = {}
        with contextlib.suppress(OSError, msgspec.MsgspecError):
            self._loans = msgspec.json.decode(self._file.read_bytes(), type=dict[str, _Loan])

    def vetted(self, spare: SpareStatus) -> SpareStatus:
        """Return the status with what the agent knows: anyone else's spare is an ordinary one."""
        if not spare.seat.pool:
            return spare
        self._forget_if_ended(spare.session)
        if not self._is_pool(spare):
            return replace(spare, seat=replace(spare.seat, pool=False))
        loan = self._loans.get(spare.session)
        if loan or spare.session in self._starting:
            return replace(spare, state="lent", seat=replace(spare.seat, lent_to=loan.job if loan else ""))
        return spare

    def check(self, request: OpRequest) -> None:
        """Raise `Refused` unless the pool's process is free, and this agent can act as the job's user."""
        if request.kind == "spare.offer":
            return
        order, spare = (
            arguments(request, Lend),
            self.vetted(target_session(request, self._sessions).as_spare()),
        )
        if not spare.seat.pool or spare.state != "parked" or not spare.connected:
            raise Refused(
                "no-spare", f"session {spare.session} is no free spare of the pool: it is {spare.state}"
            )
        if uid_in(order.job) != guest_uid(order.owner):
            raise Refused(
                "forbidden", f"{order.job} is not a job of {order.owner or 'the user of this agent'}"
            )
        if is_guest(order.owner) and os.geteuid() != 0:
            raise Refused(
                "other-user", f"this agent is not root, so it cannot start a spare as {order.owner}"
            )

    async def run(self, request: OpRequest) -> Any:
        """Return the offer, or the new spare's session once it is parked."""
        if request.kind == "spare.offer":
            key = X25519PrivateKey.generate()
            self._offers = dict([*self._offers.items(), (keys.public_key_hex(key), key)][-_OFFERS_MAX:])
            return keys.public_key_hex(key)
        holder: Session = target_session(request, self._sessions)
        if holder.id in self._starting or holder.id in self._loans:
            raise OpFailed(f"session {holder.id} has just been lent")
        self._starting.add(holder.id)
        try:
            return await self._lend(holder, arguments(request, Lend))
        finally:
            self._starting.discard(holder.id)

    def sweep(self) -> None:
        """Forget the loans that have ended, and end those whose pool has."""
        if not self._sessions.complete:
            return
        holders = {spare.session for spare in self._sessions.spares()}
        for holder, loan in list(self._loans.items()):
            self._forget_if_ended(holder)
            if holder in self._loans and holder not in holders:
                self._end(holder, loan, self._processes(holder, loan))

    def _forget_if_ended(self, holder: str) -> None:
        loan = self._loans.get(holder)
        if loan and self._sessions.complete and not self._processes(holder, loan):
            del self._loans[holder]
            self._orphaned_s.pop(holder, None)
            self._save()

    def _is_pool(self, spare: SpareStatus) -> bool:
        return not is_guest(spare.owner) or (
            spare.owner is not None and "" != spare.owner.user == self._pool_user
        )

    async def _lend(self, holder: Session, order: Lend) -> str:
        guest, key = guest_uid(order.owner), self._offers.pop(order.offer, None)
        try:
            if key is None:
                raise CheckpointError("the offer was used, or the agent has restarted")
            opened = keys.unwrap(key, order.sealed, purpose_of(order.job, guest))
            job = msgspec.msgpack.decode(opened, type=Surroundings)
            said = await self._sessions.command(holder.id, "pool", {}, _ASK_S)
            pool = msgspec.convert(said, _Pool, str_keys=True)
        except (CheckpointError, msgspec.MsgspecError) as error:
            raise OpFailed(f"cannot start a spare for {order.job}: {error}") from None
        park, task = ["park", f"--home={self._home.root.absolute()}"], secrets.token_hex(8)
        park += [f"--gpu={holder.seat.gpu.uuid}"] if holder.seat.gpu else []
        environment = surroundings.for_a_spare(job, pool.variables, holder.id, order.job, park)
        job = replace(job, environment=environment | {TASK.encode(): task.encode()})
        command = job.wrapper or [job.python, "-m", "gridagent", *park]
        start = Start(command, job, order.owner if guest is not None else None, holder.pid, pool.limits_max)
        starter = [sys.executable, "-P", "-m", "gridagent.node.users.start_as"]
        child, log = self._park.spawn(starter, order.owner, stdin=subprocess.PIPE, cwd="/")
        self._loans[holder.id] = _Loan(order.job, guest, child.pid, process.identity(child.pid))
        self._save()
        try:
            assert child.stdin is not None
            with child.stdin:
                await asyncio.to_thread(child.stdin.write, msgspec.msgpack.encode(start))
            return await self._park.wait_until_parked(child, log, holder.gpus, task)
        except BaseException:
            if child.poll() is None:
                os.killpg(child.pid, signal.SIGKILL)
            raise

    def _processes(self, holder: str, loan: _Loan) -> set[int]:
        """A restart gives the spare a runner, which outlives it. Below a wrapper it has another pid."""
        own = {loan.pid} if loan.identity and process.identity(loan.pid) == loan.identity else set()
        for runner in self._sessions.runners():
            if runner.seat.lent_by == holder and not runner.gone and guest_uid(runner.owner) == loan.guest:
                own.add(runner.pid)
        sessions: list[SpareStatus | RankStatus] = [*self._sessions.spares(), *self._sessions.ranks()]
        for held in sessions:
            if held.seat.lent_by == holder and held.connected and guest_uid(held.owner) == loan.guest:
                own.add(held.pid)
        return own

    def _end(self, holder: str, loan: _Loan, pids: set[int]) -> None:
        is_first = holder not in self._orphaned_s
        waited_s = time.monotonic() - self._orphaned_s.setdefault(holder, time.monotonic())
        for pid in pids if is_first or waited_s > _KILL_WAIT_S else ():
            with contextlib.suppress(OSError):
                send_signal(pid, loan.guest, signal.SIGTERM if is_first else signal.SIGKILL)

    def _save(self) -> None:
        with contextlib.suppress(OSError):  # a full disk must not stop a recovery
            write_file(self._file, msgspec.json.encode(self._loans), 0o600)
