"""Debian's PostgreSQL server on a port of its own, and links to it that can fail."""

import itertools
import os
import shutil
import signal
import socket
import subprocess
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psycopg

from support.fleets.agents import DEADLINE_S, free_port, wait_for
from support.programs import need

PASSWORD = "hunter2-of-the-database"


class Postgres:
    """Its databases belong to a role without privileges, as at a site."""

    def __init__(self, root: Path, *, fsync: bool) -> None:
        self.port, self._root, self._fsync = free_port(), root, fsync
        self._bin = Path(need("initdb")).parent
        self._numbers = itertools.count()
        self._how: dict[str, Any] = {"cwd": root, "stdout": subprocess.DEVNULL}
        if os.getuid() == 0:  # the server refuses to run as root
            shutil.chown(root, "postgres")
            self._how |= {"user": "postgres", "group": "postgres", "extra_groups": []}
        options = "-D data -U admin -N -E UTF8 --no-locale --auth-local=trust --auth-host=scram-sha-256"
        subprocess.run([self._bin / "initdb", *options.split()], check=True, **self._how)
        self.start()
        self.sql(f"CREATE ROLE fleet LOGIN PASSWORD '{PASSWORD}'")

    def start(self) -> None:
        options = f"-D data -h 127.0.0.1 -p {self.port} -k {self._root} -c fsync={self._fsync}"
        argv = [self._bin / "postgres", *options.split()]
        self._process = subprocess.Popen(argv, stderr=subprocess.DEVNULL, **self._how)
        wait_for("PostgreSQL answers", self._answers)

    def crash(self) -> None:
        self._process.send_signal(signal.SIGQUIT)
        self._process.wait(DEADLINE_S)

    def new_database(self) -> str:
        self.sql(f"CREATE DATABASE {(name := f'fleet{next(self._numbers)}')} OWNER fleet")
        return name

    def url(self, name: str, port: int = 0) -> str:
        return f"postgresql://fleet:{PASSWORD}@127.0.0.1:{port or self.port}/{name}"

    def sql(self, text: str, name: str = "postgres") -> list[tuple[Any, ...]]:
        with psycopg.connect(
            host=str(self._root), port=self.port, user="admin", dbname=name, autocommit=True
        ) as connection:
            cursor = connection.execute(text)
            return cursor.fetchall() if cursor.description else []

    @contextmanager
    def replica(self) -> Iterator[None]:
        """Run a streaming replica, which listens only on a socket in its folder."""
        copy = f"-h {self._root} -p {self.port} -U admin -D replica -R -N -c fast"
        subprocess.run([self._bin / "pg_basebackup", *copy.split()], check=True, **self._how)
        argv = [self._bin / "postgres", "-D", "replica", "-h", "", "-k", self._root / "replica"]
        with subprocess.Popen(argv, stderr=subprocess.DEVNULL, **self._how) as process:
            try:
                streams = "SELECT 1 FROM pg_stat_replication WHERE state = 'streaming'"
                wait_for("the replica streams", lambda: self.sql(streams))
                yield
            finally:
                process.send_signal(signal.SIGQUIT)

    @contextmanager
    def pooler(self, mode: str) -> Iterator[int]:
        """Run PgBouncer in front of the server, and yield its port."""
        (self._root / "users").write_text(f'"fleet" "{PASSWORD}"\n')
        (self._root / "pooler.ini").write_text(
            f"[databases]\n* = host=127.0.0.1 port={self.port}\n[pgbouncer]\npool_mode = {mode}\n"
            f"listen_addr = 127.0.0.1\nlisten_port = {(port := free_port())}\nunix_socket_dir =\n"
            "auth_type = scram-sha-256\nauth_file = users\n"
        )
        with subprocess.Popen([need("pgbouncer"), "-q", "pooler.ini"], **self._how) as process:
            try:
                wait_for("it listens", lambda: not socket.create_connection(("127.0.0.1", port)).close())
                yield port
            finally:
                process.kill()

    def _answers(self) -> bool:
        assert self._process.poll() is None, "PostgreSQL did not start"
        with suppress(psycopg.OperationalError):
            return bool(self.sql("SELECT 1"))
        return False


@contextmanager
def postgres(*, fsync: bool = False) -> Iterator[Postgres]:
    with tempfile.TemporaryDirectory(dir="/tmp") as root:  # where the server's user can get to
        server = Postgres(Path(root), fsync=fsync)
        try:
            yield server
        finally:
            server.crash()


class Link:
    """Forwards to a local port. While `up` is clear nothing passes, and what waited arrives afterwards.

    `on_request` and `on_answer` are called before bytes pass; an `OSError` from them ends that connection.
    """

    def __init__(self, port: int, host: str = "127.0.0.1") -> None:
        self._listener = socket.create_server((host, 0))
        self.port, self._to = self._listener.getsockname()[1], (host, port)
        self.up = threading.Event()
        self.heal()
        threading.Thread(target=self._accept, daemon=True).start()

    def heal(self) -> None:
        self.on_request: Callable[[], object] = lambda: None
        self.on_answer: Callable[[], object] = lambda: None
        self.up.set()

    def close(self) -> None:
        self.heal()
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                threading.Thread(target=self._serve, args=self._listener.accept()[:1], daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        with client, suppress(OSError), socket.create_connection(self._to) as server:
            answers = threading.Thread(target=self._pump, args=(server, client, "on_answer"), daemon=True)
            answers.start()
            self._pump(client, server, "on_request")
            answers.join()

    def _pump(self, source: socket.socket, target: socket.socket, hook: str) -> None:
        with suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while chunk := source.recv(1 << 16):
                getattr(self, hook)()
                self.up.wait()
                target.sendall(chunk)
        self.up.wait()
        with suppress(OSError):
            target.shutdown(socket.SHUT_WR)
