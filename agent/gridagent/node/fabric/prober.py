"""Measure each path to another agent, at its own port and over mutual TLS."""

import asyncio
import contextlib
import errno
import http.client
import random
import socket
import ssl
import struct
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
from msgspec.structs import replace

from gridagent.common import identity
from gridagent.common.home import AgentConfig
from gridagent.common.host.probe import TIMEOUT_S
from gridagent.common.lanes.congestion import CounterSigns
from gridagent.common.lanes.marks import mark
from gridagent.common.network.paths import NetworkPath, connect, new_socket, paths_between
from gridagent.errors import OpFailed, Refused
from gridagent.node.fabric.host import device_of, link_is_down, resolved
from gridagent.node.telemetry.host.infiniband import InfiniBand
from gridagent.node.telemetry.host.sysfs import Tree
from gridagent.wire.fabric import LOAD_BYTES_MAX, LOAD_S, PROBE_S_MAX, Arrival, PathProbe, PathReading
from gridagent.wire.lanes import LANES, Lane

HANDSHAKES = 20
_GAP_S, _ANSWER_S, _LOST_MAX = 0.005, 10.0, 2
_PIECE_BYTES = 1 << 16
#: Of Linux's `tcp_info`: rtt, which has no delay of either interpreter, and total_retrans.
_TCP_INFO = struct.Struct("=68xI28xI")
_FAILURES = (OSError, OpFailed, identity.IdentityError, http.client.HTTPException, msgspec.MsgspecError)


class Prober:
    """Runs one probe at a time, in a thread."""

    def __init__(self, config: AgentConfig, trust: Path) -> None:
        self._config, self._trust = config, trust
        self._turn = asyncio.Lock()

    async def probe(self, request: PathProbe) -> list[PathReading]:
        """Return a reading for each path, in the order of the addresses. Raises `Refused`."""
        end_s = time.monotonic() + PROBE_S_MAX - _ANSWER_S
        async with self._turn:
            if time.monotonic() > end_s:
                raise Refused("busy", "other probes kept this node busy: check again")
            return await asyncio.to_thread(self._probe, request, end_s)

    def _probe(self, request: PathProbe, end_s: float) -> list[PathReading]:
        tls = identity.client_context(self._trust)
        tls.check_hostname = False  # certificates lack the further addresses; `peer_of` checks the node
        signs, readings = CounterSigns(), []
        signs.read(self._counters(), time.monotonic())
        for at, path in enumerate(paths_between(self._config.all_addresses, request.addresses)):
            if at in request.skip:
                readings.append(PathReading("unknown", "skipped"))
                continue
            try:
                meter = _Meter(NetworkPath(*map(resolved, path)), request, tls, self._trust, end_s)
                readings.append(meter.bandwidth() if request.load else meter.quality())
            except _FAILURES as error:
                readings.append(_failed(self._config.node, path, error))
        sign = signs.read(self._counters(), time.monotonic())
        return [replace(one, congestion=sign and f"{sign} at the node's RDMA adapters") for one in readings]

    def _counters(self) -> dict[str, dict[str, float]]:
        ports = InfiniBand(Tree(self._config.sysroot, "infiniband")).read()
        return {
            port.v["device"]: {name: value for name, value in port.v["v"].items() if value is not None}
            for port in ports
        }


def _failed(node: str, path: NetworkPath, error: Exception) -> PathReading:
    """Return what a probe's error shows of its path."""
    if isinstance(error, socket.gaierror):  # names are resolved by now
        why = f"{path} mixes IPv4 and IPv6: list addresses in the same order in each agent.toml"
        return PathReading("unknown", why)
    match error.errno if isinstance(error, OSError) else None:
        case errno.EADDRNOTAVAIL:
            why = f"no device of {node} has {path.local}: check its link, and addresses in agent.toml"
            return PathReading("silent", why, local_fault=True)
        case errno.ENETUNREACH | errno.ENETDOWN:
            why = f"{node} has no route to {path.remote}: check its link, and both nodes' addresses"
            # If the link is up, the peer's address may be the wrong one.
            return PathReading("silent", why, local_fault=link_is_down(path.local))
        case errno.EHOSTUNREACH | errno.EHOSTDOWN:
            return PathReading("silent", "no answer", local_fault=link_is_down(path.local))
        case errno.ECONNREFUSED:
            why = f"no agent listens at {path.remote}: check addresses in its agent.toml, and restart it"
            return PathReading("unknown", why)
    # A probe's addresses come from the peer's own file.
    return PathReading("unknown", str(error).replace("in fleet.toml", "in its agent.toml")[:200])


class _Meter:
    """Measures one path until `end_s` at the latest."""

    def __init__(
        self, path: NetworkPath, request: PathProbe, tls: ssl.SSLContext, trust: Path, end_s: float
    ) -> None:
        self._path, self._request, self._tls, self._trust, self._end_s = path, request, tls, trust, end_s

    def quality(self) -> PathReading:
        round_trips_us: list[float] = []
        lost, device = 0, device_of(self._path)
        for _ in range(HANDSHAKES):
            if lost >= _LOST_MAX:
                break
            self._check_time()
            try:
                with connect(self._path, self._request.port, TIMEOUT_S) as sock:
                    info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            except TimeoutError:
                lost += 1
                continue
            round_trip_us, repeated = _TCP_INFO.unpack(info)
            lost += bool(repeated)
            if round_trip_us:
                round_trips_us.append(round_trip_us)  # 0: not timed
            time.sleep(random.uniform(0, 2 * _GAP_S))  # out of step with periodic traffic
        if not round_trips_us:
            return (
                PathReading("silent", "no answer", device, local_fault=link_is_down(self._path.local))
                if lost
                else PathReading("unknown", "the kernel timed nothing")
            )
        dscp: dict[str, int | None] = {}
        for lane in LANES:
            with self._connection(lane) as connection:
                dscp[lane] = self._post(connection, None).dscp
        return PathReading("answered", "", device, round_trips_us, lost, dscp=dscp)

    def bandwidth(self) -> PathReading:
        sent_bytes, piece = 0, bytes(_PIECE_BYTES)

        def pieces() -> Iterator[bytes]:
            nonlocal sent_bytes
            while not sent_bytes or (sent_bytes < LOAD_BYTES_MAX and time.monotonic() < start_s + LOAD_S):
                sent_bytes += len(piece)
                yield piece

        with self._connection("background") as connection:
            # Or megabytes in the socket's buffer would load a slow link long after the end.
            connection.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, 2 * _PIECE_BYTES)
            start_s = time.monotonic()
            self._post(connection, pieces())
            return PathReading("answered", bytes_per_s=sent_bytes / (time.monotonic() - start_s))

    @contextlib.contextmanager
    def _connection(self, lane: Lane) -> Iterator[http.client.HTTPConnection]:
        self._check_time()
        with new_socket(self._path.remote) as sock:
            mark(sock, lane)  # before the handshake, whose mark the peer reports
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sock.bind((self._path.local, 0))
            sock.settimeout(3 * TIMEOUT_S)
            try:
                sock.connect((self._path.remote, self._request.port))
            except TimeoutError as error:
                raise OpFailed(f"no answer in the {lane} lane (DSCP {LANES[lane].dscp})") from error
            sock.settimeout(_ANSWER_S)
            with self._tls.wrap_socket(sock) as secured:
                identity.peer_of(secured, self._trust, node=self._request.peer)
                connection = http.client.HTTPConnection(self._path.remote, self._request.port)
                connection.sock = secured
                yield connection

    def _post(self, connection: http.client.HTTPConnection, body: Iterator[bytes] | None) -> Arrival:
        connection.request("POST", "/v1/fabric/sink", body)
        with connection.getresponse() as response:
            if response.status != 200:
                raise OpFailed(
                    f"{self._request.peer} refused the probe ({response.status}): see `gridctl doctor`"
                )
            return msgspec.json.decode(response.read(_PIECE_BYTES), type=Arrival)

    def _check_time(self) -> None:
        if time.monotonic() > self._end_s:
            raise OpFailed("the probe ran out of time: check again")
