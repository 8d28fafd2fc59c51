"""The client against a controller that is absent, disconnects or accepts nothing, over real sockets."""

import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from gridctl.client.api import Client, is_listening
from gridctl.errors import ConfigError, ControllerTimeout, GridctlError, NoResponse, Refused
from gridctl.home import Home

CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
LINE = b'{"seq":1,"t_unix_s":1,"kind":"note","actor":"a","data":{},"prev":"","hash":""}\n'


@contextmanager
def answering(home: Home, answer: bytes) -> Iterator[Client]:
    """Serve this response to the first request, then close the connection."""
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(home.socket))
        server.listen()

        def once() -> None:
            connection, _ = server.accept()
            with connection:
                connection.recv(1 << 16)
                connection.sendall(answer)

        thread = threading.Thread(target=once)
        thread.start()
        with Client(home) as client:
            yield client
        thread.join()


def test_no_controller(tmp_path: Path) -> None:
    home = Home.at(tmp_path)
    assert not is_listening(home)
    with pytest.raises(NoResponse, match=r"no controller answers on .*: \[Errno 2\] No such file"):
        Client(home).health()


def test_a_closed_connection_is_no_response(tmp_path: Path) -> None:
    with answering(Home.at(tmp_path), b"") as client, pytest.raises(NoResponse, match="without response"):
        client.health()


def test_a_truncated_response_is_no_response(tmp_path: Path) -> None:
    half = b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n{"
    with answering(Home.at(tmp_path), half) as client, pytest.raises(NoResponse, match="was cut off"):
        client.health()


def test_events_stream_line_by_line_and_a_truncated_stream_raises(tmp_path: Path) -> None:
    chunks = b"".join(b"%x\r\n%s\r\n" % (len(part), part) for part in (LINE + LINE[:9], LINE[9:]))
    with answering(Home.at(tmp_path), CHUNKED + chunks) as client:
        events = client.events()
        assert [next(events).seq, next(events).seq] == [1, 1]
        with pytest.raises(NoResponse, match="was cut off"):
            next(events)


def test_a_complete_stream_ends_without_an_error(tmp_path: Path) -> None:
    with answering(Home.at(tmp_path), CHUNKED + b"0\r\n\r\n") as client:
        assert list(client.events()) == []


@pytest.mark.parametrize(
    ("status", "body", "error", "text"),
    [
        ("409 Conflict", b'{"code":"frozen","text":"it is frozen"}', Refused, "it is frozen"),
        ("500 Broken", b'{"code":"config","text":"a bad file"}', ConfigError, "a bad file"),
        ("502 Bad", b"<html>", GridctlError, "returned HTTP 502 without a reason"),
    ],
)
def test_an_error_response_carries_its_reason(
    tmp_path: Path, status: str, body: bytes, error: type[Exception], text: str
) -> None:
    answer = b"HTTP/1.1 %s\r\nContent-Length: %d\r\n\r\n%s" % (status.encode(), len(body), body)
    with answering(Home.at(tmp_path), answer) as client, pytest.raises(error, match=text):
        client.health()


def test_a_full_listen_backlog_is_a_controller_timeout(tmp_path: Path) -> None:
    home = Home.at(tmp_path)
    with socket.socket(socket.AF_UNIX) as server, socket.socket(socket.AF_UNIX) as waiting:
        server.bind(str(home.socket))
        server.listen(0)
        waiting.connect(str(home.socket))
        assert is_listening(home)
        with pytest.raises(ControllerTimeout):
            Client(home).health()
