"""Check handover operations and relay them to the session that carries them out.

The agent also remembers each handover's members, to authorize `meet` calls: an encrypted channel is set up
only between processes of one handover, and only with the node whose certificate the member list names.
"""

import asyncio
from collections.abc import Iterable
from typing import Any
from weakref import WeakValueDictionary

import msgspec

from gridagent.common.host.open_files import make_room
from gridagent.common.identity import Peer
from gridagent.common.redact import is_secret
from gridagent.errors import OpFailed, Refused, SessionLost
from gridagent.node.ops import arguments
from gridagent.node.ops.cordon import Cordons
from gridagent.node.ops.oplog import OpLog
from gridagent.node.ops.progress import EXTENDING
from gridagent.node.sessions.server import Sessions
from gridagent.node.sessions.state import Session
from gridagent.runner.spec import Launches
from gridagent.wire import (
    Checkpointing,
    HandoverCut,
    HandoverJoin,
    HandoverOpen,
    LaunchSpec,
    MeetReply,
    MeetRequest,
    Member,
    OpRequest,
    Portions,
    Replication,
    Resume,
    Shadow,
    Shard,
    Snapshot,
    Specialise,
    Startup,
    plain,
)
from gridagent.wire.attestation import TransferKey
from gridagent.wire.loans import Seal
from gridagent.wire.owner import uid_in
from gridagent.wire.preemption import Preempt
from gridagent.wire.proof import Prove
from gridagent.wire.rejoin import Rejoin


class _Abort(msgspec.Struct):
    handover: str
    reason: str


class _OfHandover(msgspec.Struct):
    handover: str


class _Pin(msgspec.Struct):
    handover: str
    target: str  #: session
    key: TransferKey


class _Retire(msgspec.Struct):
    handover: str
    reason: str


class _Describe(msgspec.Struct):
    pass


class _Requeue(msgspec.Struct):
    why: str


class _Interrupt(msgspec.Struct):
    step: int


class _Assignment(msgspec.Struct):
    launch: LaunchSpec


class _ToSession(msgspec.Struct):
    session: str


class _MembershipArgs(msgspec.Struct):
    """The args that open and join share and that the agent needs."""

    handover: str
    members: list[Member]
    ttl_s: float = 120.0
    me: Member | None = None  #: of a join, whose list may leave it out


class _Roster:
    """The members of one handover that this node has heard of."""

    def __init__(self, members: Iterable[Member] = (), until_s: float = 0.0) -> None:
        self.until_s = until_s  #: monotonic
        self.by_party = {(member.role, member.rank): member for member in members}
        self.by_session = {member.session: member for member in self.by_party.values()}
        self.ranks = {rank for _, rank in self.by_party}


#: Operation kind -> the type of its args, besides `session`.
RELAYED: dict[str, type[msgspec.Struct]] = {
    "handover.startup": Startup,
    "handover.specialise": Specialise,
    "handover.rejoin": Rejoin,
    "handover.shadow": Shadow,
    "handover.prove": Prove,
    "handover.open": HandoverOpen,
    "handover.join": HandoverJoin,
    "handover.cut": HandoverCut,
    "handover.abort": _Abort,
    "handover.key": _OfHandover,
    "handover.release": _OfHandover,
    "handover.retire": _Retire,
    "job.describe": _Describe,
    "job.interrupt": _Interrupt,
    "job.requeue": _Requeue,
    "job.preempt": Preempt,
    "job.seal": Seal,
    "job.replicate": Replication,
    "job.checkpoint": Checkpointing,
    "job.convert": Snapshot,
    "job.portions": Portions,
    "job.load_slots": Shard,
    "job.probe": _Describe,
    "job.resume": Resume,
}
MEET_DEADLINE_S = 10.0
_MEET_S_PER_RANK = 0.1
#: A training process runs each command in a thread, and all members call the coordinator at once.
MEETS_AT_ONCE = 8
_turns: WeakValueDictionary[tuple[str, str], asyncio.Semaphore] = WeakValueDictionary()


def meet_deadline_s(ranks: int) -> float:
    """Return how long a key exchange may take that waits behind those of all other ranks."""
    return MEET_DEADLINE_S + _MEET_S_PER_RANK * ranks


class Relay:
    """Forwards an operation to its session. Specialise and retire have subclasses."""

    def __init__(self, sessions: Sessions, handovers: "Handovers") -> None:
        self._sessions = sessions
        self._handovers = handovers

    def check(self, request: OpRequest) -> None:
        """Raise `Refused` for invalid args or a session that is not on this node."""
        arguments(request, RELAYED[request.kind])
        target_session(request, self._sessions)

    async def run(self, request: OpRequest) -> Any:
        """Return the session's reply."""
        if request.kind == "handover.open" and (why := make_room(len(request.args["members"]))):
            raise OpFailed(f"the coordinator's agent {why}")
        self._handovers.remember(request)
        session = arguments(request, _ToSession).session
        on_progress = progress.advanced if (progress := EXTENDING.get()) else None
        return await self._sessions.command(session, *_command(request), request.deadline_s, on_progress)


class SpecialiseSpare(Relay):
    """handover.specialise: assign a rank to a parked spare and record the rank's launch spec here."""

    def __init__(
        self, sessions: Sessions, handovers: "Handovers", launches: Launches, cordons: Cordons
    ) -> None:
        super().__init__(sessions, handovers)
        self._launches = launches
        self._cordons = cordons

    def check(self, request: OpRequest) -> None:
        """Also refuse a spare that is not parked, a quarantined node, and secrets in the launch spec."""
        super().check(request)
        spare = target_session(request, self._sessions)
        check_may_take(spare, arguments(request, _Assignment).launch, self._cordons)

    async def run(self, request: OpRequest) -> Any:
        """Return the session's `SessionReport` once it is warm."""
        spare = target_session(request, self._sessions)
        self._launches.assign(spare.id, arguments(request, _Assignment).launch)
        spare.state = "specialising"
        try:
            value = await super().run(request)
        except BaseException:
            if spare.role == "spare":  # else it has rejoined its job, and only the reply is lost
                spare.state = "spent"
                self._launches.forget(spare.id)
            raise
        if spare.state == "specialising":
            spare.state = "warm"
        return value


class RetireSpare(Relay):
    """handover.retire: end a spare that belongs to this handover. The process makes the final check."""

    def check(self, request: OpRequest) -> None:
        """Also refuse (not-taken) a spare that is known to be parked or to belong to another handover."""
        super().check(request)
        spare, handover = target_session(request, self._sessions), arguments(request, _Retire).handover
        owner = self._handovers.owner(spare.id)
        if owner not in ("", handover) or (not owner and spare.role == "spare" and spare.state == "parked"):
            state = f"specialised for handover {owner}" if owner else "parked"
            raise Refused("not-taken", f"session {spare.id} is {state}: handover {handover} cannot retire it")


class PinKey:
    """handover.pin: let this node's processes connect to a target only under the key that is attested."""

    def __init__(self, handovers: "Handovers") -> None:
        self._handovers = handovers

    def check(self, request: OpRequest) -> None:
        """Raise `Refused` for invalid args."""
        arguments(request, _Pin)

    async def run(self, request: OpRequest) -> Any:
        """Record the key. A restarted agent reads it from its journal."""
        self._handovers.remember(request)
        return {}


class Handovers:
    """The members of the handovers that this node knows. Unknown or expired handovers are refused."""

    def __init__(self, log: OpLog, node: str) -> None:
        self._node = node
        self._clock = log.clock
        self._rosters: dict[str, _Roster] = {}  #: by handover
        self._owners: dict[str, str] = {}  #: spare's session -> the handover it was specialised for
        self._pinned: dict[tuple[str, str], str] = {}  #: by handover and target; expiry would admit any key
        for entry in log.entries.values():
            # Use the wall clock only for the time before this agent started; it may have been set back.
            self.remember(entry.request, max(0.0, self._clock.unix_s() - entry.status.t_unix_s))

    def remember(self, request: OpRequest, age_s: float = 0.0) -> None:
        """Record a handover's members until their TTL expires, a spare's handover, or a pinned key."""
        now_s = self._clock.monotonic_s()
        self._rosters = {key: known for key, known in self._rosters.items() if known.until_s > now_s}
        if request.kind in (
            "handover.startup",
            "handover.shadow",
            "handover.prove",
            "handover.open",
            "handover.join",
        ):
            args = msgspec.convert(request.args, _MembershipArgs)
            if args.ttl_s > age_s:
                # Only open names all members for certain, and a node gets the others for each of its ranks.
                kept = {} if request.kind == "handover.open" else self._roster(args.handover).by_party
                members = [*kept.values(), *args.members, *([args.me] if args.me else [])]
                self._rosters[args.handover] = _Roster(members, now_s + args.ttl_s - age_s)
        elif request.kind in ("handover.specialise", "handover.rejoin"):
            self._owners[request.args["session"]] = request.args["handover"]
        elif request.kind == "handover.pin":
            pin = arguments(request, _Pin)
            self._pinned[pin.handover, pin.target] = pin.key

    def allows_key(self, handover: str, target: str, key: str) -> bool:
        """Return whether no other key is pinned for the target's session."""
        return self._pinned.get((handover, target)) in (None, key)

    def check_reply(self, request: MeetRequest, reply: MeetReply, node: str) -> None:
        """Raise `OpFailed` if a target answers with another key than the pinned one."""
        if not self.allows_key(request.handover, request.to_session, reply.public_key.hex()):
            raise OpFailed(f"{node} answered with another key than the attested one: nothing is sent to it")

    def owner(self, session: str) -> str:
        """Return the handover for which this node specialised the spare, or ""."""
        return self._owners.get(session, "")

    def check_outgoing(self, request: MeetRequest, url: str, session: str) -> Member:
        """Return the member that `session` wants to meet at `url`. Raises `OpFailed` for non-members."""
        roster = self._roster(request.handover)
        target = roster.by_session.get(request.to_session)
        caller = roster.by_party.get((request.role, request.rank))
        if caller is None or caller.session != session:
            raise OpFailed(f"session {session} is not {request.role} {request.rank} of {request.handover}")
        if target is None or target.url.rstrip("/") != url.rstrip("/"):
            raise OpFailed(f"{url} with session {request.to_session} is not a member of {request.handover}")
        return target

    def check_incoming(self, request: MeetRequest, peer: Peer) -> None:
        """Raise `Refused` unless `peer` is the caller's node and the target session is on this node."""
        roster = self._roster(request.handover)
        # Where several ranks move, this node may so far have heard only of the other pairs.
        if request.rank not in roster.ranks and request.to_session not in roster.by_session:
            raise Refused("starting", f"this node has not been notified of handover {request.handover} yet")
        caller = roster.by_party.get((request.role, request.rank))
        if peer.role != "node" or caller is None or caller.node != peer.name:
            raise Refused(
                "forbidden",
                f"{peer.name} is not the node of {request.role} {request.rank} in {request.handover}",
            )
        target = roster.by_session.get(request.to_session)
        if target is None or target.node != self._node:
            raise Refused(
                "forbidden", f"session {request.to_session} is not a member of {request.handover} here"
            )

    def _roster(self, handover: str) -> _Roster:
        roster = self._rosters.get(handover)
        return roster if roster and roster.until_s > self._clock.monotonic_s() else _Roster()


async def meet_here(sessions: Sessions, request: MeetRequest) -> MeetReply:
    """Forward a `MeetRequest` to the local session. Raises `OpFailed` or `Refused`."""
    until_s = sessions.clock.monotonic_s() + meet_deadline_s(
        _live_session(request.to_session, sessions).world_size
    )
    async with _turns.setdefault((request.to_session, request.handover), asyncio.Semaphore(MEETS_AT_ONCE)):
        if (left_s := until_s - sessions.clock.monotonic_s()) <= 0:
            raise OpFailed(f"session {request.to_session} did not answer earlier key exchanges in time")
        value = await sessions.command(request.to_session, "meet", plain(request), left_s)
    try:
        return msgspec.convert(value, MeetReply)
    except msgspec.ValidationError as error:
        raise OpFailed(f"session {request.to_session} sent an invalid MeetReply: {error}") from None


def check_may_take(spare: Session, launch: LaunchSpec, cordons: Cordons) -> None:
    """Raise `Refused` unless this spare may be given a rank with that launch spec."""
    if spare.role != "spare" or spare.state != "parked":
        raise Refused(
            "bad-request",
            f"session {spare.id} is not a parked spare (role {spare.role}, state {spare.state})",
        )
    if spare.seat.lent_to not in ("", launch.job):
        raise Refused("forbidden", f"session {spare.id} was started for another job")
    if cordons.state.quarantined:
        raise Refused("quarantined", f"this node is quarantined: {cordons.state.reason}; choose another")
    if uid_in(launch.job) != spare.guest or (launch.owner and not launch.owner.has_rights_of(spare.owner)):
        raise Refused(
            "forbidden",
            f"session {spare.id} runs as {spare.owner}, not with the user and groups of {launch.job}:"
            " park a spare as the job's user",
        )
    secrets = sorted(name for name in launch.env if is_secret(name))
    if secrets:
        raise Refused(
            "bad-request", f"the launch spec contains {', '.join(secrets)}: secrets must not be sent"
        )


def target_session(request: OpRequest, sessions: Sessions) -> Any:
    """Return the session that a request names. Raises `Refused`."""
    return _live_session(arguments(request, _ToSession).session, sessions)


def _live_session(session: str, sessions: Sessions) -> Any:
    try:
        return sessions.get(session)
    except SessionLost as error:
        if not sessions.complete:
            raise Refused(
                "starting", f"{error}; this agent has just started: try again in a moment"
            ) from None
        raise Refused("not-found", str(error)) from None


def affected_jobs(request: OpRequest, sessions: Sessions) -> set[str]:
    """Return all jobs that a request affects, not only the one it declares."""
    launch = request.args.get("launch")
    named = [request.job, request.args.get("job"), launch.get("job") if isinstance(launch, dict) else ""]
    session = request.args.get("session")
    if isinstance(session, str):
        try:
            named.append(sessions.get(session).job)
        except SessionLost:
            pass  # refused later, by its effect
    return {job for job in named if isinstance(job, str) and job}


def _command(request: OpRequest) -> tuple[str, dict[str, Any]]:
    args = {key: value for key, value in request.args.items() if key != "session"}
    return request.kind.partition(".")[2], args
