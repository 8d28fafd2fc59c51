"""Connections to a home's controllers: the Unix socket, or HTTPS with the user's certificate.

They use http.client, since importing httpx would add half to the time of a command such as `gridctl jobs`.
"""

import fcntl
import os
import socket
import ssl
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path

from gridctl.common import contexts
from gridctl.errors import ConfigError, GridctlError
from gridctl.home import Home

CONNECT_S = 2.0
#: For the only controller of a context: with no other to try, a slow one is better than none.
PATIENT_CONNECT_S = 15.0
#: In place of a URL: the home's Unix socket.
SOCKET = ""
_URLS_MAX = 9


class Controllers:
    """The addresses of a home's controllers, the most promising first."""

    def __init__(self, home: Home) -> None:
        self._home = home
        self.urls = [SOCKET]
        if home.context and home.job:
            self.urls = list(home.context.urls)
            self._follow_leader()
        elif home.context:
            self.urls = list(home.context.urls)
            with suppress(GridctlError):  # a console outlives many leaders
                self.urls = list(contexts.load(home.personal, home.context.name).urls)

    def prefer(self, url: str, others: Iterable[str] = ()) -> None:
        """Try `url` first from now on, also in later commands; and learn of `others`."""
        urls = list(dict.fromkeys([url, *others, *self.urls]))[:_URLS_MAX]
        self.urls = urls
        if self._home.context and not self._home.job:
            with suppress(OSError, GridctlError):
                stored = contexts.load(self._home.personal, self._home.context.name)
                if list(stored.urls) != urls:
                    contexts.save(
                        self._home.config, replace(stored, urls=tuple(map(contexts.check_url, urls)))
                    )

    def demote(self, url: str) -> None:
        """Try `url` last."""
        self.urls = sorted(self.urls, key=url.__eq__)
        self._follow_leader()

    def _follow_leader(self) -> None:
        """A job of `gridctl launch` has one controller at a time, and its folder says where."""
        if self._home.context and (job := self._home.job):
            with suppress(OSError):
                term = job.newest_term()[1]
                if term and term.url:
                    self.urls = [term.url]

    def connect(self, url: str, read_s: float | None) -> HTTPConnection:
        """Return an open connection. Raises `OSError`, and then nothing was sent."""
        if url == SOCKET:
            connection = HTTPConnection("gridctl")
        else:
            connect_s = CONNECT_S if len(self.urls) > 1 else PATIENT_CONNECT_S
            tls = _tls(self._home.trust)
            connection = HTTPSConnection(url.removeprefix("https://"), context=tls, timeout=connect_s)
        try:
            if url == SOCKET:
                connection.sock = socket.socket(socket.AF_UNIX)
                connection.sock.settimeout(CONNECT_S)
                connection.sock.connect(str(self._home.socket))
            else:
                connection.connect()
                connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
                _check_is_controller(connection.sock)
            connection.sock.settimeout(read_s)
        except BaseException:
            connection.close()
            raise
        return connection


@contextmanager
def locked(folder: Path) -> Iterator[None]:
    """Keep other processes from seeing a new key beside an old certificate."""
    fd = os.open(folder, os.O_RDONLY)
    try:
        with suppress(OSError):  # NFS locks no folders
            fcntl.flock(fd, fcntl.LOCK_EX)
        yield
    finally:
        os.close(fd)


def _tls(trust: Path) -> ssl.SSLContext:
    # Not `trust.client_context`: importing `cryptography` takes longer than most commands.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    try:
        with locked(trust):
            if (trust / "next").exists():  # a renewal was interrupted; this finishes it
                from gridctl.trust import client_context

                return client_context(trust)
            context.load_verify_locations(trust / "ca.crt")
            context.load_cert_chain(trust / "operator.crt", trust / "operator.key")
    except OSError as error:
        raise ConfigError(
            f"no usable certificate in {trust} ({error}): ask an admin for `gridctl team invite`"
        ) from error
    return context


def _check_is_controller(connected: socket.socket) -> None:
    """Nodes have server certificates from the same root, perhaps even for the same address."""
    assert isinstance(connected, ssl.SSLSocket)
    names = (connected.getpeercert() or {}).get("subjectAltName", ())
    uris = [str(name[1]) for name in names if name[0] == "URI"]
    if len(uris) != 1 or not uris[0].endswith("/operator/controller"):
        raise ConnectionError(f"{', '.join(uris)} answered, which is not a controller")
