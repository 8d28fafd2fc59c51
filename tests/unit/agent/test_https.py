"""The agent's HTTPS client, against a server on loopback that answers as it is told."""

import contextlib
import gzip
import socket
import ssl
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from gridagent.common import https
from gridctl.trust import Authority

HOST = "127.0.0.1"


class Server:
    """Serves one connection. It sends `reply` once a request's head has come, and keeps all that it reads."""

    def __init__(self, trust: Path) -> None:
        Authority.ephemeral(trust, "lab")
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._context.load_cert_chain(trust / "operator.crt", trust / "operator.key")
        self._listener = socket.create_server((HOST, 0))
        self.url = f"https://{HOST}:{self._listener.getsockname()[1]}/path"
        self.reply = b""
        self.received = b""
        self.thread = threading.Thread(target=self._serve, daemon=True)
        self.thread.start()

    def _serve(self) -> None:
        with (
            self._listener,
            contextlib.suppress(OSError),
            self._context.wrap_socket(self._listener.accept()[0], server_side=True) as connection,
        ):
            while data := connection.recv(4096):
                self.received += data
                if b"\r\n\r\n" in self.received:
                    connection.sendall(self.reply)
                    self.reply = b""


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    server = Server(tmp_path / "trust")
    yield server
    server.thread.join(60)
    assert not server.thread.is_alive(), "the client has left its connection open"


def trusting() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def test_neither_a_proxy_nor_a_redirect_is_followed(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server((HOST, 0)) as other:
        address = f"{HOST}:{other.getsockname()[1]}"
        for name in ("https_proxy", "all_proxy"):
            monkeypatch.setenv(name, f"http://{address}")
        monkeypatch.setenv("no_proxy", "")
        server.reply = f"HTTP/1.1 307 \r\nLocation: https://{address}\r\nContent-Length: 0\r\n\r\n".encode()
        assert https.request("GET", server.url, trusting(), timeout_s=30) == (307, b"")


def test_a_body_is_cut_off_and_not_unpacked(server: Server) -> None:
    packed = gzip.compress(bytes(100_000))
    server.reply = b"HTTP/1.1 200 OK\r\nContent-Encoding: gzip\r\nContent-Length: 999999999\r\n\r\n" + packed
    assert https.request("GET", server.url, trusting(), timeout_s=30, bytes_max=20) == (200, packed[:20])


def test_a_server_that_is_refused_gets_nothing(server: Server) -> None:
    def refuse(connected: ssl.SSLSocket) -> bytes:
        assert connected.getpeercert(True)
        raise LookupError

    with pytest.raises(LookupError):
        https.request("POST", server.url, trusting(), timeout_s=30, compose=refuse)
    server.thread.join(60)
    assert server.received == b""


def test_an_unknown_certificate_keeps_its_error(server: Server) -> None:
    with pytest.raises(ssl.SSLCertVerificationError):
        https.request("GET", server.url, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), timeout_s=30)


def test_a_silent_server_times_out(server: Server) -> None:
    with pytest.raises(TimeoutError):
        https.request("GET", server.url, trusting(), timeout_s=0.05, connect_s=30)


def test_an_answer_that_is_not_http_is_no_response(server: Server) -> None:
    server.reply = b"SSH-2.0\r\n\r\n"
    with pytest.raises(ConnectionError):
        https.request("GET", server.url, trusting(), timeout_s=30)
