"""Encrypted channel between two training processes: AES-256-GCM frames under per-transfer keys.

The two ends agree on keys with X25519; the public keys travel through the agents, over mutual TLS,
so an end knows that the other sits on the node that the plan names. Keys are bound to the
transfer's id by HKDF and die with the channel. Frames follow the STREAM construction (Hoang,
Reyhanitabar, Rogaway, Vizar 2015): nonce = 7 bytes of prefix, 4 bytes of counter, 1 byte that is 1
on the last frame of a stream; the transfer's id is associated data. So a frame that is changed,
dropped, repeated, reordered, cut off or taken from another transfer is refused.
"""

import hashlib
import select
import socket
import struct
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, TypeVar

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher
from cryptography.hazmat.primitives.ciphers.algorithms import AES
from cryptography.hazmat.primitives.ciphers.modes import GCM
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from gridagent.common.lanes.marks import mark
from gridagent.common.local.agent_link import LIVENESS_SOCKETS
from gridagent.common.network import mptcp, multipath
from gridagent.common.network.paths import listen, own_addresses, paths_between
from gridagent.errors import GridagentError
from gridagent.wire.lanes import Lane

Buffer = bytes | bytearray | memoryview

TAG_BYTES = 16
FRAME_BYTES_MAX = 8 << 20
_HEADER = struct.Struct(">I")
_NONCE = struct.Struct(">7sIB")
_PUBLIC_KEY_BYTES = 32
#: Silent connections that a listener keeps, beyond those that it expects.
_STRANGERS_MAX = 16
_CONNECT_S = 10.0


#: Smaller pieces are copied into one buffer: a call for each, which releases and reacquires the GIL,
#: costs more than the copy.
GATHER_BYTES = 64 << 10
_Piece = TypeVar("_Piece", bound=Buffer)


class ChannelError(GridagentError):
    """The channel cannot be trusted or is gone; nothing received through it may be used."""


class PeerGoneError(ChannelError):
    """The other end closed the channel or died. Only it knows why."""


@dataclass
class KeyPair:
    """One end's ephemeral X25519 key for one channel."""

    private: X25519PrivateKey = field(default_factory=X25519PrivateKey.generate)

    @property
    def public(self) -> bytes:
        return self.private.public_key().public_bytes_raw()

    def derive(self, peer_public: bytes, handover: str, purpose: str) -> tuple[bytes, bytes]:
        """Return the keys (caller -> callee, callee -> caller): 32 bytes for AES, 7 of nonce prefix."""
        try:
            shared = self.private.exchange(X25519PublicKey.from_public_bytes(peer_public))
        except ValueError as error:
            raise ChannelError(f"the peer's public key is not usable: {error}") from None
        info = f"gridctl handover {handover} {purpose}".encode()
        keys = HKDF(algorithm=hashes.SHA256(), length=78, salt=None, info=info).derive(shared)
        return keys[:39], keys[39:]


def key_id(caller_public: bytes, callee_public: bytes) -> str:
    """Return an id of a channel's keys that is the same at both ends and reveals nothing about them.

    It is 32 hex digits of the SHA-256 over both public keys, the caller's first.
    """
    return hashlib.sha256(caller_public + callee_public).hexdigest()[:32]


class _Direction:
    """Key, nonce prefix and counter of one direction."""

    def __init__(self, key: bytes, associated: bytes) -> None:
        self._aes = AES(key[:32])
        self._prefix = key[32:39]
        self._associated = associated
        self._counter = 0

    def _nonce(self, last: bool) -> GCM:
        if self._counter >= 1 << 32:
            raise ChannelError("too many frames under one key")
        nonce = _NONCE.pack(self._prefix, self._counter, last)
        self._counter += 1
        return GCM(nonce)

    def encrypt_into(self, pieces: Sequence[Buffer], out: memoryview, last: bool) -> None:
        """Encrypt the concatenation of `pieces` straight from their memory into `out`, then add the tag."""
        context = Cipher(self._aes, self._nonce(last)).encryptor()
        context.authenticate_additional_data(self._associated)
        offset = 0
        for run in _runs(pieces):
            offset += context.update_into(run[0] if len(run) == 1 else b"".join(run), out[offset:])
        context.finalize()
        out[offset : offset + TAG_BYTES] = context.tag

    def decrypt_into(self, ciphertext: memoryview, outs: Sequence[memoryview], last: bool) -> None:
        """Decrypt a frame into `outs`, which it fills exactly. Do not use their contents if this raises."""
        context = Cipher(self._aes, self._nonce(last)).decryptor()
        context.authenticate_additional_data(self._associated)
        offset = 0
        for run in _runs(outs):
            size = sum(out.nbytes for out in run)
            plain = run[0] if len(run) == 1 else memoryview(bytearray(size))
            context.update_into(ciphertext[offset : offset + size], plain)
            offset += size
            for out in run if len(run) > 1 else []:
                out[:], plain = plain[: out.nbytes], plain[out.nbytes :]
        try:
            context.finalize_with_tag(bytes(ciphertext[offset:]))
        except InvalidTag:
            raise ChannelError(
                "a frame was changed, repeated, reordered, or encrypted for another transfer"
            ) from None


def _runs(pieces: Sequence[_Piece]) -> Iterator[list[_Piece]]:
    """Yield consecutive small pieces together, and every other piece alone."""
    run: list[_Piece] = []
    for piece in pieces:
        if run and (memoryview(piece).nbytes >= GATHER_BYTES or memoryview(run[-1]).nbytes >= GATHER_BYTES):
            yield run
            run = []
        run.append(piece)
    if run:
        yield run


def _parse_header(header: bytearray) -> tuple[int, bool]:
    """Return a frame's size, and whether it is the last."""
    size, last = _HEADER.unpack_from(header)[0], header[4]
    if not TAG_BYTES <= size <= FRAME_BYTES_MAX or last > 1:
        raise ChannelError(f"invalid frame header (size {size})")
    return size, bool(last)


class EncryptedSocket:
    """Frames over a TCP connection, or over several paths. Any threads may send, while one receives."""

    def __init__(
        self,
        sock: socket.socket | multipath.Multipath,
        send_key: bytes,
        receive_key: bytes,
        handover: str,
        key_id: str = "",
    ) -> None:
        self.key_id = key_id
        self.timeout_s: float | None = None
        self.multipath = None if isinstance(sock, socket.socket) else sock
        self._sock = sock if isinstance(sock, socket.socket) else sock.sock
        self._sockets = self.multipath.sockets if self.multipath else [self._sock]
        with suppress(OSError):  # a bundle's is not TCP
            self._sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        LIVENESS_SOCKETS.update(self._sockets)
        self.use_lane("urgent")
        self._out = _Direction(send_key, handover.encode())
        self._in = _Direction(receive_key, handover.encode())
        self._sending = threading.Lock()  #: guards the buffer, and the counter from which nonces are made
        self._send_buffer = bytearray()
        self._receive_buffer = bytearray()
        self._header = bytearray(5)
        self._unread = bytearray()  #: of `receive_ready`: the start of a frame

    def use_lane(self, lane: Lane) -> None:
        """Mark what this end sends from now on."""
        self.lane = lane
        for sock in self._sockets:
            mark(sock, lane)

    def lost_paths(self) -> list[str]:
        """Return the paths that the channel has had to do without."""
        return self.multipath.lost() if self.multipath else []

    def send(self, plain: Buffer, *, last: bool = False) -> int:
        """Encrypt and send one frame, and return its size on the wire. Raises `ChannelError`."""
        return self.send_pieces([plain], last=last)

    def send_pieces(self, pieces: Sequence[Buffer], *, last: bool = False) -> int:
        """Send several buffers as one frame, without joining them first."""
        size = sum(memoryview(piece).nbytes for piece in pieces) + TAG_BYTES
        if size > FRAME_BYTES_MAX:
            raise ChannelError(f"a frame of {size} bytes exceeds {FRAME_BYTES_MAX}")
        with self._sending:
            if len(self._send_buffer) < size + 5:
                self._send_buffer = bytearray(size + 5)
            frame = memoryview(self._send_buffer)[: size + 5]
            _HEADER.pack_into(frame, 0, size)
            frame[4] = last
            self._out.encrypt_into(pieces, frame[5:], last)
            try:
                self._sock.sendall(frame)
            except OSError as error:
                raise ChannelError(f"the peer is gone: {error}") from error
        self.lost_paths()  # MPTCP keeps no record of a loss that has ended
        return size + 5

    def receive_frame(self) -> tuple[bytearray, bool]:
        """Receive one frame. Return its plaintext, and whether it was the last of a stream."""
        ciphertext, last = self._frame()
        plain = bytearray(ciphertext.nbytes - TAG_BYTES)
        self._in.decrypt_into(ciphertext, [memoryview(plain)], last)
        return plain, last

    def receive_pieces(self, outs: Sequence[memoryview]) -> int:
        """Receive one frame into several buffers if it fits them exactly.

        Returns the plaintext's size. If that differs from the size of `outs`, nothing was written.
        """
        ciphertext, last = self._frame()
        plain_bytes = ciphertext.nbytes - TAG_BYTES
        if plain_bytes == sum(out.nbytes for out in outs):
            self._in.decrypt_into(ciphertext, outs, last)
        return plain_bytes

    def _frame(self) -> tuple[memoryview, bool]:
        """Return the next encrypted frame, valid until the next call, and whether it is the last."""
        self._fill(memoryview(self._header))
        size, last = _parse_header(self._header)
        if len(self._receive_buffer) < size:
            self._receive_buffer = bytearray(size)
        ciphertext = memoryview(self._receive_buffer)[:size]
        self._fill(ciphertext)
        return ciphertext, last

    def receive_ready(self) -> Iterator[bytearray]:
        """Yield the messages that have arrived whole, without blocking. Do not mix with other receives."""
        try:
            data = self._sock.recv(GATHER_BYTES, socket.MSG_DONTWAIT)
        except BlockingIOError:
            return
        except OSError as error:
            raise PeerGoneError(f"the peer is gone: {error}") from error
        if not data:
            raise PeerGoneError("the peer closed the channel")
        self._unread += data
        while len(self._unread) >= 5:
            size, last = _parse_header(self._unread)
            if len(self._unread) < 5 + size:
                return
            plain = bytearray(size - TAG_BYTES)
            self._in.decrypt_into(memoryview(self._unread[5 : 5 + size]), [memoryview(plain)], last)
            del self._unread[: 5 + size]
            yield plain

    def fileno(self) -> int:
        return self._sock.fileno()

    def receive(self) -> bytearray:
        """Receive one frame that is a whole message."""
        return self.receive_frame()[0]

    def send_value(self, value: object) -> None:
        """Send a value as one message."""
        self.send(msgspec.msgpack.encode(value))

    def receive_value(self, kind: Any) -> Any:
        """Receive a value of type `kind`. Raises `ChannelError`."""
        try:
            return msgspec.msgpack.decode(self.receive(), type=kind)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise ChannelError(f"the peer sent an unexpected message: {error}") from None

    def has_ended(self) -> bool:
        """Return whether either end has closed the channel. Reads nothing and does not block."""
        if (descriptor := self._sock.fileno()) < 0:
            return True
        poller = select.poll()
        poller.register(descriptor, getattr(select, "POLLRDHUP", select.POLLHUP))
        return bool(poller.poll(0))

    def _fill(self, view: memoryview) -> None:
        while view.nbytes:
            try:
                count = self._sock.recv_into(view)
            except OSError as error:
                raise PeerGoneError(f"the peer is gone: {error}") from error
            if not count:
                raise PeerGoneError("the peer closed the channel")
            view = view[count:]

    def settimeout(self, timeout_s: float | None) -> None:
        self.timeout_s = timeout_s
        with suppress(OSError):  # closed: the next send or receive says so
            self._sock.settimeout(timeout_s)

    def close(self) -> None:
        """Shut down both directions at once, so that a thread blocked in a receive wakes."""
        try:
            self._sock.shutdown(socket.SHUT_RDWR)
        except OSError:
            pass
        self._sock.close()


class Listener:
    """Accepts the channels of one handover. Binds port 0 on the node's own addresses.

    A caller names its channel in clear, by its public key from the key exchange. A connection that names
    no expected channel is closed. An attacker who knows that public key still lacks the channel's keys.
    """

    def __init__(self, host: str, handover: str, addresses: Sequence[str] = ()) -> None:
        self._handover = handover
        self.addresses = list(addresses)  #: further ones
        self.mptcp = bool(addresses) and mptcp.is_set_up(1 + len(addresses))
        self._socks = listen([host, *addresses], mptcp=self.mptcp)
        for sock in self._socks:
            sock.setblocking(False)
        self._greetings: dict[socket.socket, bytes] = {}  #: incomplete ones, oldest first
        self.host, self.port = self._socks[0].getsockname()[:2]
        self._tagged: dict[bytes, bytes] = {}  #: the public keys, by the tags that stand for them
        self._arrivals: dict[bytes, multipath.Arrival] = {}  #: by public key
        self._expected: dict[bytes, tuple[bytes, bytes, bytes]] = {}

    def meet(self, peer_public: bytes, purpose: str, pair: KeyPair | None = None) -> bytes:
        """Answer a key exchange: derive this channel's keys and return our public key."""
        pair = pair or KeyPair()
        to_us, from_us = pair.derive(peer_public, self._handover, purpose)
        self._expected[peer_public] = (from_us, to_us, pair.public)
        self._tagged[multipath.tag_of(peer_public)] = peer_public
        return pair.public

    def accept(self, timeout_s: float) -> tuple[bytes, EncryptedSocket]:
        """Return the next expected peer's public key and channel. Raises `ChannelError` at the deadline."""
        deadline_s = time.monotonic() + timeout_s
        while (left_s := deadline_s - time.monotonic()) > 0:
            try:
                dues_s = [arrival.due_s - time.monotonic() for arrival in self._arrivals.values()]
                ready = _readable([*self._greetings, *self._socks], max(0.0, min([left_s, *dues_s])))
                for key, arrival in self._arrivals.items():
                    if not ready and arrival.due_s <= time.monotonic():  # a path was lost before it greeted
                        return self._channel(key, self._arrivals.pop(key).open())
                for sock in ready:
                    if sock in self._socks:
                        self._admit(sock)
                    elif greeted := self._read_greeting(sock):
                        return greeted
            except (OSError, ValueError) as error:
                raise ChannelError(f"the listener is closed: {error}") from error
        raise ChannelError("no peer connected in time")

    def _admit(self, listener: socket.socket) -> None:
        with suppress(BlockingIOError, ConnectionError):
            self._greetings[listener.accept()[0]] = b""
        if len(self._greetings) > len(self._expected) * len(self._socks) + _STRANGERS_MAX:
            del self._greetings[oldest := next(iter(self._greetings))]
            oldest.close()

    def _read_greeting(self, sock: socket.socket) -> tuple[bytes, EncryptedSocket] | None:
        """Read what has come of a caller's public key, so that a slow caller delays no other."""
        greeting, data = self._greetings.pop(sock), b""
        with suppress(OSError):
            data = sock.recv(_PUBLIC_KEY_BYTES - len(greeting))
        greeting += data
        sock.settimeout(None)
        if greeting in self._expected and greeting not in self._arrivals:
            return self._channel(greeting, sock)
        key = self._tagged.get(greeting[: multipath.TAG_BYTES], b"")
        if key in self._expected and len(greeting) == _PUBLIC_KEY_BYTES:
            if self._arrivals.setdefault(key, multipath.Arrival()).add(sock, greeting):
                return self._channel(key, self._arrivals.pop(key).open())
        elif data and len(greeting) < _PUBLIC_KEY_BYTES:
            self._greetings[sock] = greeting
        else:
            sock.close()
        return None

    def _channel(
        self, key: bytes, sock: socket.socket | multipath.Multipath
    ) -> tuple[bytes, EncryptedSocket]:
        from_us, to_us, public = self._expected.pop(key)
        return key, EncryptedSocket(sock, from_us, to_us, self._handover, key_id(key, public))

    def close(self) -> None:
        for sock in [*self._socks, *self._greetings]:
            sock.close()
        for arrival in list(self._arrivals.values()):
            arrival.close()


def _readable(socks: list[socket.socket], timeout_s: float) -> list[socket.socket]:
    """Wait like select(), which takes no descriptor above 1,023. Raises `ValueError` for a closed socket."""
    poller = select.poll()
    for sock in socks:
        poller.register(sock, select.POLLIN)
    ready = dict(poller.poll(timeout_s * 1e3))
    return [sock for sock in socks if sock.fileno() in ready]


def connect(
    host: str,
    port: int,
    pair: KeyPair,
    peer_public: bytes,
    handover: str,
    purpose: str,
    addresses: Sequence[str] = (),
    *,
    try_mptcp: bool = False,
    lost: Sequence[str] = (),
) -> EncryptedSocket:
    """Open the caller's end of a channel, after a key exchange.

    It takes several paths if the listener has further `addresses`, and this node too: see `multipath.call`.
    """
    to_peer, from_peer = pair.derive(peer_public, handover, purpose)
    paths = paths_between(own_addresses(), [host, *addresses])
    sock: socket.socket | multipath.Multipath
    try:
        if len(paths) > 1:
            tag = multipath.tag_of(pair.public)
            sock = multipath.call(paths, port, tag, _CONNECT_S, try_mptcp=try_mptcp, lost=lost)
        else:
            sock = socket.create_connection((host, port), timeout=_CONNECT_S)
            sock.sendall(pair.public)
            sock.settimeout(None)
    except OSError as error:
        raise ChannelError(f"cannot reach the peer at {host}:{port}: {error}") from error
    return EncryptedSocket(sock, to_peer, from_peer, handover, key_id(pair.public, peer_public))
