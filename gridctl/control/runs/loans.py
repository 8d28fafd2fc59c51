"""Lend the GPUs of the site's pool to jobs, take them back, and record both for accounting."""

import asyncio
from collections.abc import Iterable, Sequence

from gridagent.wire import Owner, plain
from gridagent.wire.loans import Lend, Seal
from gridctl.common.skipping import skip_if_refused
from gridctl.common.tasks import cancel_all
from gridctl.control.fleet.state import FleetState
from gridctl.control.runs import admission
from gridctl.errors import Refused
from gridctl.journal.state import POLICY
from gridctl.model.fleet import Node, Spare, active_ranks, spares
from gridctl.model.records import Audit
from gridctl.runbook.engine.calls import to_node

#: The `what` of the audit records, whose states are lent and returned.
SPARE_LOAN = "spare-loan"
_PARK_S = 120.0
#: A spare that no plan has chosen is kept this long: its plan is being made, or may be made again.
_IDLE_S = 20.0


class NeedsLoans(Exception):
    """A plan has chosen places in the pool, where spares of the job must be started first."""

    def __init__(self, job: str, places: list[Spare]) -> None:
        super().__init__(job)
        self.job, self.places = job, places


def check_lent(job: str, chosen: Iterable[Spare], *, preview: bool) -> None:
    """Raise `NeedsLoans` if any of these only holds a GPU. A preview starts nothing."""
    if not preview and (places := [spare for spare in chosen if spare.seat.pool]):
        raise NeedsLoans(job, places)


async def lend(fleet: FleetState, job: str, places: Sequence[Spare], who: str) -> None:
    """Start a spare of the job in each place. Raises `Refused`."""
    fleet.checks.may_start(job)
    source = _sealer(job, fleet.nodes.values())
    results = await asyncio.gather(
        *(_lend(fleet, job, p, source, who) for p in places), return_exceptions=True
    )
    await fleet.poll.poll_now({place.node for place in places})
    for place, error in zip(places, results, strict=True):
        if isinstance(error, Refused) and error.code == "step-failed":
            raise Refused("no-spare", f"the pool cannot start a spare of {job} on {place.node}: {error.text}")
        if isinstance(error, BaseException):
            raise error


def _sealer(job: str, nodes: Iterable[Node]) -> tuple[Node, str, Owner | None, str]:
    """Return a process that has the job's own environment: its node, session, owner and Slurm job."""
    found = []
    for node in nodes:
        runners = node.status.runners if node.reachable and node.status else []
        ranks = [rank for rank in active_ranks(node) if rank.protection.stops and not rank.stopped_unix_s]
        found += [(r.seat, node, r.session, r.owner) for r in ranks if r.job == job]
        found += [(r.seat, node, r.id, r.owner) for r in runners if r.job == job and r.connected]
    if not found:
        raise Refused(
            "other-user",
            f"no process of {job} can pass its environment to the pool: its user must start a spare"
            " with `gridagent park`",
        )
    seat, node, session, owner = min(found, key=lambda one: one[0].borrowed and not one[0].lent_by)
    return node, session, owner, seat.home


async def _lend(
    fleet: FleetState, job: str, place: Spare, source: tuple[Node, str, Owner | None, str], who: str
) -> None:
    (holder, session, owner, home), node = source, fleet.nodes[place.node]
    offer = await fleet.ops.run(to_node(node, "spare.offer", job, {}), who)
    await admission.admit_key(fleet, node.name, offer, f"the environment of {job}", {"who": who, "id": job})
    sealed = await fleet.ops.run(
        to_node(holder, "job.seal", job, {**plain(Seal(offer)), "session": session}), who
    )
    user = f"user {owner or 'unknown'}" + (f", Slurm job {home}" if home else "")
    about = {"user": owner.user if owner else "", "uid": owner and owner.uid, "slurm_job": home}
    _record(fleet, "lent", job, place, f"{job} ({user}) borrows {_title(place)}", who=who, **about)
    order = Lend(job, owner if owner and owner.guest else None, offer, sealed)
    await fleet.ops.run(
        to_node(node, "spare.lend", job, {**plain(order), "session": place.session}, _PARK_S), who
    )


def _title(place: Spare) -> str:
    gpus = f"GPU {','.join(map(str, place.gpus))} of " if place.gpus else ""
    return f"{gpus}{place.node}" + (
        f" from Slurm job {place.seat.allocation}" if place.seat.allocation else ""
    )


def _record(fleet: FleetState, state: str, job: str, place: Spare, text: str, **more: object) -> None:
    details = {"gpus": place.gpus, "pool_job": place.seat.allocation, **more}
    audit = Audit(what=SPARE_LOAN, state=state, id=job, job=job, node=place.node, text=text, rest=details)
    fleet.state.write(audit)


def idle_loans(fleet: FleetState) -> list[Spare]:
    """Return the lent spares that no run has taken."""
    lent = [
        node
        for node in fleet.nodes.values()
        if node.status and any(s.seat.lent_by for s in node.status.spares)
    ]
    claims = fleet.state.claims(fleet.clock.unix_s()) if lent else None
    unused = (
        s
        for s in spares(lent)
        if s.seat.lent_by and s.state in ("parked", "spent", "cordoned", "quarantined")
    )
    return [spare for spare in unused if claims and not claims.taken(spare)]


async def take_back(fleet: FleetState, idle: Sequence[Spare]) -> None:
    """End these spares, and wait until their places are free."""

    async def end(spare: Spare) -> None:
        with skip_if_refused(f"ending spare {spare.session} on {spare.node}"):  # a run has just taken it
            call = to_node(fleet.nodes[spare.node], "spare.end", "", {"session": spare.session})
            await fleet.ops.run_leased(call, POLICY)

    await asyncio.gather(*map(end, idle))
    await fleet.poll.poll_now({spare.node for spare in idle})


class Loans:
    """One per controller."""

    def __init__(self, fleet: FleetState) -> None:
        self._fleet = fleet
        self._idle_s: dict[str, float] = {}  #: session -> since when no plan wants it
        self._open: dict[str, Spare] = {}  #: the places that are lent, by session
        self._task: asyncio.Task[None] | None = None

    async def tick(self) -> None:
        """Raises `Refused` on a journal error."""
        fleet, now_s = self._fleet, self._fleet.clock.monotonic_s()
        if fleet.read_only:
            return
        self._record_returns()
        idle = idle_loans(fleet)
        plans = fleet.state.claims(fleet.clock.unix_s()).plans if idle else ()
        wanted = {move.target.session for plan in plans for move in plan.moves}
        self._idle_s = {
            s.session: self._idle_s.get(s.session, now_s) for s in idle if s.session not in wanted
        }
        due = [spare for spare in idle if now_s - self._idle_s.get(spare.session, now_s) > _IDLE_S]
        if due and (self._task is None or self._task.done()):
            self._task = asyncio.create_task(take_back(fleet, due))

    async def close(self) -> None:
        await cancel_all(self._task)

    def _record_returns(self) -> None:
        fleet = self._fleet
        pools = (n for n in fleet.nodes.values() if n.status and any(s.seat.pool for s in n.status.spares))
        now = {spare.session: spare for spare in spares(pools) if spare.seat.pool and spare.seat.lent_to}
        for session, place in list(self._open.items()):
            node, job = fleet.nodes.get(place.node), place.seat.lent_to
            is_known = node is None or (node.reachable and node.status and node.status.complete)
            if is_known and not (session in now and now[session].seat.lent_to == job):
                _record(fleet, "returned", job, place, f"{job} returns {_title(place)}", who=POLICY)
                del self._open[session]
        self._open |= now
