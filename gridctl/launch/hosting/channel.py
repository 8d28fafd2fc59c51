"""Messages over TLS between a host and its guests. Functions raise `OSError`."""

import contextlib
import socket
import ssl
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

import msgspec

T = TypeVar("T")

TIMEOUT_S = 5.0
_MESSAGE_BYTES_MAX = 1 << 20
#: A guest keeps one connection, and may leave a few behind when its network fails.
_CONNECTIONS_MAX = 4096
_IDLE_S = 30.0


class Channel:
    """One connection."""

    def __init__(self, connection: ssl.SSLSocket) -> None:
        self._connection = connection

    @classmethod
    def to(cls, host: str, port: int) -> "Channel":
        """Connect. Nobody vouches for the host's certificate, so the caller must check `certificate`."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        try:
            return cls(context.wrap_socket(socket.create_connection((host, port), TIMEOUT_S)))
        except UnicodeError as error:
            raise OSError(f"{host[:100]!a} is no host name") from error

    @property
    def certificate(self) -> bytes:
        """That of the host."""
        return self._connection.getpeercert(binary_form=True) or b""

    @property
    def addresses(self) -> tuple[str, str]:
        """Those of this end and of the other."""
        return self._connection.getsockname()[0], self._connection.getpeername()[0]

    def send(self, message: msgspec.Struct) -> None:
        data = msgspec.msgpack.encode(message)
        self._connection.sendall(len(data).to_bytes(4) + data)

    def receive(self, kind: type[T]) -> T:
        size_bytes = int.from_bytes(self._read(4))
        if size_bytes > _MESSAGE_BYTES_MAX:
            raise ConnectionError("the other end is not gridctl")
        try:
            return msgspec.msgpack.decode(self._read(size_bytes), type=kind)
        except (msgspec.MsgspecError, ValueError) as error:
            raise ConnectionError("the other end is not this release of gridctl") from error

    def close(self) -> None:
        self._connection.close()

    def _read(self, size_bytes: int) -> bytes:
        data = b""
        while len(data) < size_bytes:
            if not (more := self._connection.recv(size_bytes - len(data))):
                raise ConnectionError("the connection was closed")
            data += more
        return data


class Identity:
    """A host's key, made for one launch."""

    def __init__(self) -> None:
        from gridctl.trust import certificates

        key = certificates.new_key()
        pem = certificates.pem(certificates.root_certificate("launch", key, time.time()))
        self.certificate = ssl.PEM_cert_to_DER_cert(pem.decode())
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.context.minimum_version = ssl.TLSVersion.TLSv1_3
        with tempfile.TemporaryDirectory() as folder:  # Python loads a key only from a file
            file = Path(folder, "host.pem")
            file.write_bytes(pem + certificates.key_pem(key))
            self.context.load_cert_chain(file)


class Listener:
    """Calls `serve` for each connection, in a thread of its own, until `close`."""

    def __init__(self, bound: socket.socket, identity: Identity, serve: Callable[[Channel], None]) -> None:
        bound.listen(socket.SOMAXCONN)
        self.port: int = bound.getsockname()[1]
        self._socket = bound
        self._identity = identity
        self._serve = serve
        self._room = threading.Semaphore(_CONNECTIONS_MAX)
        self._thread = threading.Thread(target=self._accept, daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Free the port. Connections that are open go on."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._thread.join(TIMEOUT_S)
        self._socket.close()

    def _accept(self) -> None:
        while True:
            try:
                connection, _ = self._socket.accept()
            except OSError:
                if not self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                    return
                time.sleep(0.1)  # no descriptor is to be had
                continue
            if self._room.acquire(blocking=False):
                threading.Thread(target=self._run, args=(connection,), daemon=True).start()
            else:
                connection.close()

    def _run(self, connection: socket.socket) -> None:
        try:
            with contextlib.suppress(OSError), connection:
                connection.settimeout(TIMEOUT_S)
                with self._identity.context.wrap_socket(connection, server_side=True) as secured:
                    secured.settimeout(_IDLE_S)
                    self._serve(Channel(secured))
        finally:
            self._room.release()
