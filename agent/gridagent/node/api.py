"""Serve the node's HTTPS API over mutual TLS; the client certificate's role authorizes each request."""

import asyncio
import contextlib
import errno
import math
import socket
import struct
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from typing import Any, Protocol, TypeVar

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler

from gridagent.common import identity
from gridagent.common.home import Home
from gridagent.common.host.probe import round_trip_us
from gridagent.common.lanes.marks import LANE_HEADER, end_on_silence, mark
from gridagent.common.local.names import job_name_error
from gridagent.common.log_level import trace_log
from gridagent.common.nesting import shallow
from gridagent.common.notice import print_notice
from gridagent.errors import OpFailed, Refused
from gridagent.node.checkpoint.stores import FILE_BYTES_MAX
from gridagent.node.fabric.prober import Prober
from gridagent.node.fabric.setup import HostSetup
from gridagent.node.ops.checkpoints import Checkpoints
from gridagent.node.ops.dispatcher import Dispatcher
from gridagent.node.ops.evidence import CollectEvidence
from gridagent.node.ops.freeze import Freezes
from gridagent.node.ops.handover import Handovers, affected_jobs, meet_here
from gridagent.node.ops.lease import Lease
from gridagent.node.ops.oplog import OpLog
from gridagent.node.ops.purge import Remains
from gridagent.node.ops.snapshots import Snapshots
from gridagent.node.output.store import OutputStore
from gridagent.node.sessions.peers import Meetings
from gridagent.node.sessions.server import Sessions
from gridagent.node.telemetry.prometheus import Samples, encode, node_families
from gridagent.node.telemetry.spool import Spool
from gridagent.node.tpm.device import Tpm
from gridagent.runner.spec import LaunchError, Launches
from gridagent.wire import (
    DeviceReport,
    FreezeReply,
    FreezeRequest,
    Introduction,
    LeaseRequest,
    MeetCall,
    NodeStatus,
    OpRequest,
    Refusal,
    Snapshot,
    StreamRecord,
)
from gridagent.wire.attestation import Credential, QuoteRequest, TpmRequest
from gridagent.wire.batches import CONTENT_TYPE, STATUS_S, Packer
from gridagent.wire.exposure import Inquiry
from gridagent.wire.fabric import LOAD_BYTES_MAX, Arrival, PathProbe, SetupRequest
from gridagent.wire.lanes import Part
from gridagent.wire.output import OutputQuery
from gridagent.wire.protection import SlotPart

T = TypeVar("T")

#: The coordinator of a handover gets a list of all ranks.
BODY_BYTES_MAX = 8 << 20
WAIT_S_MAX = 600.0
#: A request with state whose path is lost holds its memory for this long.
_ABANDONED_S = 120

ANY = ("node", "operator", "viewer")
READERS = ("operator", "viewer")
OPERATOR = ("operator",)
NODE = ("node",)
#: Linux's level, option that asks for the mark, and option that returns it as a control message.
_DSCP_OPTIONS = {socket.AF_INET: (socket.IPPROTO_IP, 13, 9), socket.AF_INET6: (socket.IPPROTO_IPV6, 66, 6)}
_CONTROL_MESSAGE = struct.Struct("Niii")
#: Bounds how long a reader works on one node's backlog before it turns to the others.
ROWS_MAX = 64

_decode_record = msgspec.json.Decoder(StreamRecord).decode


class Node(Protocol):
    """The parts of the daemon that the endpoints use."""

    home: Home
    spool: Spool
    samples: Samples
    tpm: Tpm
    sessions: Sessions
    launches: Launches
    lease: Lease
    freezes: Freezes
    handovers: Handovers
    meetings: Meetings
    log: OpLog
    dispatcher: Dispatcher
    evidence: CollectEvidence
    snapshots: Snapshots
    checkpoints: Checkpoints
    remains: Remains
    output: OutputStore
    prober: Prober
    host_setup: HostSetup

    async def devices(self) -> DeviceReport:
        """Return the body of GET /v1/devices."""
        ...

    def status(self) -> NodeStatus:
        """Return the body of GET /v1/status."""
        ...


Endpoint = Callable[[web.Request, identity.Peer], Awaitable[web.StreamResponse]]


class Service:
    """The endpoints of docs/reference/routes.md."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._streams: set[asyncio.Task[Any]] = set()

    def application(self) -> web.Application:
        """Build the aiohttp application. Every error response is a `Refusal`."""
        app = web.Application(middlewares=[_error_middleware], client_max_size=BODY_BYTES_MAX)
        app.add_routes(
            [
                web.get("/v1/status", self._for_roles(ANY, self._status)),
                web.get("/v1/stream", self._for_roles(READERS, self._stream)),
                web.get("/v1/devices", self._for_roles(READERS, self._devices)),
                web.get("/v1/launch", self._for_roles(OPERATOR, self._launch)),
                web.post("/v1/output", self._for_roles(READERS, self._output)),
                web.post("/v1/lease", self._for_roles(OPERATOR, self._lease)),
                web.post("/v1/freeze", self._for_roles(OPERATOR, self._freeze)),
                web.post("/v1/ops", self._for_roles(OPERATOR, self._submit)),
                web.get("/v1/ops/{id}", self._for_roles(OPERATOR, self._op)),
                web.get("/v1/evidence/{id}", self._for_roles(OPERATOR, self._evidence)),
                web.post("/v1/meet", self._for_roles(NODE, self._meet)),
                web.post("/v1/introduce", self._for_roles(OPERATOR, self._introduce)),
                web.put("/v1/snapshot/{as:kept|wanted}", self._for_roles(NODE, self._snapshot)),
                web.put("/v1/slot/{as:kept|wanted}", self._for_roles(NODE, self._slot)),
                web.get(
                    "/v1/checkpoints/{where:node|shared|object}", self._for_roles(READERS, self._holdings)
                ),
                web.get(
                    "/v1/manifest/{tier:disk|shared|memory|erasure|object}/{path:.+}",
                    self._for_roles(READERS, self._items),
                ),
                web.get(
                    "/v1/checkpoint/{tier:disk|shared|memory|erasure|object}/{path:.+}",
                    self._for_roles((*NODE, *OPERATOR), self._get_checkpoint_file),
                ),
                web.put(
                    "/v1/checkpoint/{tier:memory|erasure}/{path:.+}",
                    self._for_roles(NODE, self._put_checkpoint_file),
                ),
                web.post(
                    "/v1/slurm/{moment:prolog|epilog}/{job:[0-9]{1,12}}", self._for_roles(NODE, self._hook)
                ),
                web.post("/v1/tpm/{what:identity|activate|quote}", self._for_roles(OPERATOR, self._tpm)),
                web.post("/v1/gone", self._for_roles(OPERATOR, self._gone)),
                web.post("/v1/probe", self._for_roles(OPERATOR, self._probe)),
                web.post("/v1/fabric/probe", self._for_roles(OPERATOR, self._probe_paths)),
                web.post("/v1/fabric/sink", self._for_roles(NODE, self._sink)),
                web.post("/v1/fabric/setup", self._for_roles(READERS, self._plan_setup)),
                web.put("/v1/controllers", self._for_roles(OPERATOR, self._controllers)),
                web.get("/v1/crl", self._for_roles(OPERATOR, self._get_crl)),
                web.put("/v1/crl", self._for_roles(OPERATOR, self._crl)),
                web.get("/metrics", self._for_roles(ANY, self._metrics)),
            ]
        )
        return app

    async def stop(self) -> None:
        """Cancel the open streams, which never end by themselves."""
        for task in self._streams:
            task.cancel()
        await asyncio.gather(*self._streams, return_exceptions=True)

    def _for_roles(self, roles: tuple[str, ...], endpoint: Endpoint) -> Handler:
        async def handle(request: web.Request) -> web.StreamResponse:
            peer = self._peer(request)
            if peer.role not in roles:
                raise Refused(
                    "forbidden",
                    f"{request.method} {request.path} requires role {' or '.join(roles)}; denied for {peer}",
                )
            if peer.role == "node":
                _follow_lane(request)
            return await endpoint(request, peer)

        return handle

    def _peer(self, request: web.Request) -> identity.Peer:
        tls = request.transport.get_extra_info("ssl_object") if request.transport else None
        try:
            return identity.peer_of(tls, self._node.home.trust)
        except identity.IdentityError as error:
            raise Refused("forbidden", str(error)) from None

    async def _status(self, request: web.Request, peer: identity.Peer) -> web.StreamResponse:
        return _json(self._node.status())

    async def _devices(self, request: web.Request, peer: identity.Peer) -> web.StreamResponse:
        return _json(await self._node.devices())

    async def _stream(self, request: web.Request, peer: identity.Peer) -> web.StreamResponse:
        after = _number(request, "after", 0)
        content_type, chunks = "application/jsonl", self._node.spool.follow(after)
        if CONTENT_TYPE in request.headers.get("Accept", ""):
            hold_s, thin_until = _number(request, "hold_s", 0.0), _number(request, "thin_until", 0)
            content_type, chunks = CONTENT_TYPE, batches(chunks, self._node.status, hold_s, thin_until)
        response = web.StreamResponse(headers={"Content-Type": content_type})
        task = asyncio.current_task()
        assert task is not None
        self._streams.add(task)
        try:
            await response.prepare(request)
            async for lines in chunks:
                self._peer(request)  # it may have been revoked since
                await response.write(lines)
        except (ConnectionError, Refused):
            pass  # the client disconnected or is no longer authorized
        finally:
            self._streams.discard(task)
            await chunks.aclose()
        return response

    async def _launch(self, request: web.Request, peer: identity.Peer) -> web.StreamResponse:
        job, rank = request.query.get("job", ""), _number(request, "rank", -1)
        try:
            spec = self._node.launches.get(job, rank)
        except LaunchError as error:
            raise Refused("bad-request", str(error)) from None
        if spec is None:
            raise Refused("not-found", f"rank {rank} of {job!a} was not started here with `gridagent exec`")
        return _json(spec)

    async def _output(self, request: web.Request, peer: identity.Peer) -> web.StreamResponse:
        return _json(await self._node.output.answer(await _body(request, OutputQuery)))

    async def _lease(self, request: web.Request, peer: identity.Peer) -> web.StreamResponse:
        return _json(self._node.lease.acquire(await _body(request, LeaseRequest)))

    async def _freeze(self, request: web.Request, peer: identity.Peer) -> web.StreamResponse:
        freeze = await _body(request, FreezeRequest)
        if not (freeze.scope and freeze.who and freeze.reason):
            raise Refused("bad-request", "a freeze requires scope, who and reason")
        unsaved = self._node.freezes.put(freeze)  # a full disk must not prevent a freeze
        self._note_if_possible(peer, {"event": "freeze", **msgspec.to_builtins(freeze)})
        text = f"not saved yet, so an agent restart would undo it: {unsaved}" if unsaved else ""
        return _json(FreezeReply(durable=not unsaved, text=text))

    async def _submit(self, request: web.Request, peer: identity.Peer) -> web.StreamResponse:
        op = await _body(request, OpRequest)
        jobs = affected_jobs(op, self._node.sessions)
        return _json(await self._node.dispatcher.submit(op, _actor(peer), jobs))

    async def _op(self, request: web.Request, peer: identity.Peer) -> web.StreamResponse:
        wait_s = _number(request, "wait_s", 0.0)
        op = request.match_info["id"]
        return _json(await self._node.dispatcher.wait(op, min(max(wait_s, 0.0), WAIT_S_MAX)))

    async def _evidence(self, request: web.Request, peer: identity.Peer) -> web.StreamResponse:
        part = self._node.evidence.part(request.match_info["id"], _number(request, "offset", 0))
        return web.Response(body=part, content_type="application/octet-stream")

    async def _meet(self, request: web.Request, peer: identity.Peer) -> web.StreamResponse:
        call = await _body(request, MeetCall)
        self._node.handovers.check_incoming(call.request, peer)
        return _json(await meet_here(self._node.sessions, call.request))

    async def _gone(self, request: web.Request, peer: identity.Peer) -> web.StreamResponse:
        return _json(await self._node.remains.confirm(await _body(request, Inquiry)))

    async def _introduce(self, request: web.Request, peer: identity.Peer) -> web.StreamResponse:
        return _json(await self._node.meetings.introduce((await _body(request, Introduction)).urls))

    async def _snapshot(self, request: web.Request, peer: identity.Peer) -> web.StreamResponse:
        try:
            snapshot = msgspec.convert(dict(request.query), Snapshot, strict=False)
            part = (
                msgspec.convert(dict(request.query), Part, strict=False)
                if "upload" in request.query
                else None
            )
        except msgspec.ValidationError as error:
            raise Refused("bad-request", f"{request.path}: {error}") from None
        wanted = request.match_info["as"] == "wanted"
        snapshots, pieces = self._node.snapshots, request.content.iter_any()
        if part:
            return _json(await snapshots.receive_part(peer.name, snapshot, part, pieces, wanted=wanted))
        await snapshots.receive(peer.name, snapshot, pieces, wanted=wanted)
        return _json({})

    async def _slot(self, request: web.Request, peer: identity.Peer) -> web.StreamResponse:
        kind: type[Snapshot | SlotPart] = Snapshot if request.match_info["as"] == "wanted" else SlotPart
        try:
            slot = msgspec.convert(dict(request.query), kind, strict=False)
        except msgspec.ValidationError as error:
            raise Refused("bad-request", f"{request.path}: {error}") from None
        await self._node.snapshots.receive_slot(peer.name, slot, request.content.iter_any())
        return _json({})

    async def _holdings(self, request: web.Request, peer: identity.Peer) -> web.StreamResponse:
        job = request.query.get("job", "")
        if job and (flaw := job_name_error(job)):
            raise Refused("bad-request", flaw)
        return _json(await self._node.checkpoints.holdings(job, request.match_info["where"]))

    async def _items(self, request: web.Request, peer: identity.Peer) -> web.StreamResponse:
        return _json(await self._node.checkpoints.items(**request.match_info))

    async def _get_checkpoint_file(self, request: web.Request, peer: identity.Peer) -> web.StreamResponse:
        return web.Response(body=await self._node.checkpoints.read_file(**request.match_info))

    async def _put_checkpoint_file(self, request: web.Request, peer: identity.Peer) -> web.StreamResponse:
        self._node.checkpoints.admit(peer.name, request.match_info["path"])
        content = await request.clone(client_max_size=FILE_BYTES_MAX).read()
        await self._node.checkpoints.store_file(**request.match_info, content=content)
        return _json({})

    async def _hook(self, request: web.Request, peer: identity.Peer) -> web.StreamResponse:
        status = self._node.status()
        if peer.name != status.node:
            raise Refused(
                "forbidden", f"Slurm hooks must call their own node's agent; this is not {peer.name}"
            )
        self._node.spool.append(
            "note", {"text": "{moment} of Slurm job {job}".format_map(request.match_info)}
        )
        return _json(status)

    async def _tpm(self, request: web.Request, peer: identity.Peer) -> web.StreamResponse:
        tpm, what = self._node.tpm, request.match_info["what"]
        if what == "identity":
            return _json(await tpm.identity(await _body(request, TpmRequest)))
        if what == "activate":
            return _json(await tpm.activate(await _body(request, Credential)))
        return _json(await tpm.quote(await _body(request, QuoteRequest), self._node.status()))

    async def _probe(self, request: web.Request, peer: identity.Peer) -> web.StreamResponse:
        target, host = request.query.get("node", ""), request.query.get("host", "")
        port = _number(request, "port", 0)
        if not (target and host and 0 < port < 1 << 16):
            raise Refused("bad-request", "a probe needs a node, its host and its port")
        result = {"target": target, "rtt_us": await round_trip_us(host, port)}
        self._node.spool.append("probe", result)
        return _json(result)

    async def _probe_paths(self, request: web.Request, peer: identity.Peer) -> web.StreamResponse:
        return _json(await self._node.prober.probe(await _body(request, PathProbe)))

    async def _sink(self, request: web.Request, peer: identity.Peer) -> web.StreamResponse:
        return _json(await absorb(request))

    async def _plan_setup(self, request: web.Request, peer: identity.Peer) -> web.StreamResponse:
        setup, _ = await asyncio.to_thread(self._node.host_setup.plan, await _body(request, SetupRequest))
        return _json(setup)

    async def _controllers(self, request: web.Request, peer: identity.Peer) -> web.StreamResponse:
        from gridagent.common.enrolment import keep_controllers

        try:
            keep_controllers(self._node.home.trust, msgspec.json.decode(await request.read(), type=list[str]))
        except (msgspec.MsgspecError, ValueError, identity.IdentityError) as error:
            raise Refused("bad-request", str(error)) from None
        return _json({})

    async def _get_crl(self, request: web.Request, peer: identity.Peer) -> web.StreamResponse:
        return web.Response(body=(self._node.home.trust / "crl.pem").read_bytes())

    async def _crl(self, request: web.Request, peer: identity.Peer) -> web.StreamResponse:
        try:
            changed = identity.install_crl(self._node.home.trust, await request.read())
        except identity.IdentityError as error:
            raise Refused("bad-request", str(error)) from None
        if changed:
            self._note_if_possible(peer, {"event": "crl"})
        return _json({})

    def _note_if_possible(self, peer: identity.Peer, note: dict[str, Any]) -> None:
        """Journal a change that applies even if the journal cannot be written."""
        try:
            self._node.log.note(_actor(peer), note)
        except Refused as refused:
            trace_log.info("skipped journaling the %s (%s): %s", note["event"], refused.code, refused)

    async def _metrics(self, request: web.Request, peer: identity.Peer) -> web.StreamResponse:
        families = node_families(self._node.status(), self._node.samples)
        page = encode(families, ",".join(request.headers.getall("Accept", [])))
        return web.Response(body=page.body, headers={"Content-Type": page.content_type, "Vary": "Accept"})


@web.middleware
async def _error_middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
    try:
        return await handler(request)
    except Refused as refused:
        return _refusal(refused.code, str(refused), refused.status, refused.held_by)
    except OpFailed as error:
        return _refusal("failed", str(error), 502)
    except web.HTTPException as error:
        code = {404: "not-found", 405: "bad-request", 413: "bad-request"}.get(error.status, "bad-request")
        text = f"{request.method} {ascii(request.path)[1:-1]}: {error.reason}"
        return _refusal(code, text, error.status)
    except OSError as error:
        trace_log.debug("%s %a failed", request.method, request.path, exc_info=True)
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            where = error.filename or "the agent's home"
            text = f"nothing was done: no space left for {where}; free some, then try again"
            return _refusal("disk-full", text, 507)
        return _refusal("internal", f"the agent cannot use its home: {error}", 500)
    except Exception as error:
        trace_log.debug("%s %a failed", request.method, request.path, exc_info=True)
        print_notice(f"{request.method} {request.path!r} failed: {error!r}")
        return _refusal("internal", f"the agent failed: {error!r}; please report it", 500)


def _follow_lane(request: web.Request) -> None:
    """Respond in the request's lane. Not in the background: the sender could not promote the response."""
    lane = request.headers.get(LANE_HEADER)
    if lane and (sock := request.get_extra_info("socket")):
        mark(sock, "urgent" if lane == "urgent" else "replication")
        end_on_silence(sock, _ABANDONED_S)


def _refusal(code: str, text: str, status: int, held_by: str = "") -> web.Response:
    return _json(Refusal(code=code, text=text, held_by=held_by), status)


def _json(value: Any, status: int = 200) -> web.Response:
    return web.Response(body=msgspec.json.encode(value), content_type="application/json", status=status)


async def _body(request: web.Request, kind: type[T]) -> T:
    try:
        # As text: msgspec does not check the encoding of the fields that it skips.
        return msgspec.json.decode(shallow(await request.read()).decode(), type=kind)
    except (msgspec.MsgspecError, ValueError, web.RequestPayloadError) as error:
        raise Refused("bad-request", f"{request.method} {request.path}: {error}") from None


def _number(request: web.Request, name: str, default: T) -> T:
    try:
        return msgspec.convert(request.query.get(name, default), type(default), strict=False)
    except msgspec.ValidationError as error:
        raise Refused("bad-request", f"{request.path}: {name}: {error}") from None


def _actor(peer: identity.Peer) -> str:
    return f"{peer.role} {peer.name}"


async def absorb(request: web.Request) -> Arrival:
    """Discard a probe's body and say how it was marked. Raises `Refused` if it is too long or breaks off."""
    sock = request.get_extra_info("socket")
    arrival, size_bytes = Arrival(arrived_dscp(sock) if sock else None), 0
    try:
        async for piece in request.content.iter_any():
            if (size_bytes := size_bytes + len(piece)) > LOAD_BYTES_MAX:
                raise Refused("bad-request", f"a probe sends at most {LOAD_BYTES_MAX} bytes")
    except (ConnectionError, web.RequestPayloadError) as error:
        raise Refused("bad-request", f"the probe broke off: {error}") from None
    return arrival


def arrived_dscp(sock: socket.socket) -> int | None:
    """Return the DSCP that the kernel saw in an accepted connection's handshake, or None."""
    level, ask, read = _DSCP_OPTIONS[sock.family]
    try:
        sock.setsockopt(level, ask, 1)
        return int(_CONTROL_MESSAGE.unpack_from(sock.getsockopt(level, read, 64))[-1]) >> 2
    except (OSError, struct.error):
        return None


async def batches(
    chunks: AsyncIterator[bytes], status: Callable[[], NodeStatus], hold_s: float, thin_until: int
) -> AsyncGenerator[bytes, None]:
    """Yield the spool's lines in batches, forever. Those with nothing urgent are at least `hold_s` apart."""
    packer, sent_s, status_due_s = Packer(thin_until), -math.inf, time.monotonic()
    hold_s = min(hold_s, STATUS_S) if hold_s > 0 else 0.0
    reading = asyncio.ensure_future(anext(chunks))

    def wait_s() -> float:
        due_s = min(status_due_s, sent_s + hold_s) if packer.waiting else status_due_s
        return 0.0 if packer.urgent else max(0.0, due_s - time.monotonic())

    try:
        while True:
            await asyncio.wait([reading], timeout=wait_s())
            if reading.done():
                for line in reading.result().split(b"\n")[:-1]:
                    with contextlib.suppress(msgspec.MsgspecError, UnicodeDecodeError):  # damaged on disk
                        packer.add(_decode_record(line))
                    if packer.waiting >= ROWS_MAX:
                        yield packer.line(time.monotonic())
                reading = asyncio.ensure_future(anext(chunks))
            if not wait_s():
                sent_s = time.monotonic()
                if with_status := sent_s >= status_due_s - hold_s / 2:  # a little early saves a batch
                    status_due_s = sent_s + STATUS_S
                yield packer.line(sent_s, status() if with_status else None)
    finally:
        reading.cancel()
