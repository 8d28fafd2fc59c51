"""Three controllers on PostgreSQL, set up with the commands that a user types."""

import json
import os
import signal
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, TypeVar

from gridagent.common.journal import Record, Tail, read, segments, verify
from gridctl.client.api import Client
from gridctl.errors import NoResponse, Refused
from gridctl.home import Home
from support.fleets.agents import DEADLINE_S, free_port
from support.fleets.command_line import environment, gridctl
from support.fleets.forkserver import PROGRAMS, Process, shared
from support.fleets.standbys import YES
from support.fleets.swap_fleet import wait_for
from support.services.postgres import PASSWORD, Link, Postgres

T = TypeVar("T")

FAULTS = ("killed", "frozen", "cut-off")
#: What a request may meet during a fail-over. A loaded machine adds fail-overs of its own.
_FAIL_OVER = ("not-leader", "no-database", "fenced", "outcome-unknown", "journal", "no-lease", "read-only")


def surely(request: Callable[[], T]) -> T:
    """Repeat a request until no fail-over disturbs it."""

    def attempt() -> list[T]:
        try:
            return [request()]
        except NoResponse:
            return []
        except Refused as error:
            if error.code not in _FAIL_OVER:
                raise
            return []

    return wait_for("a leader answers", attempt)[0]


class Member:
    """A controller, with its own link to the database."""

    def __init__(self, home: Home, server: Postgres) -> None:
        self.home, self.link = home, Link(server.port)
        self.listen = f"127.0.0.1:{free_port()}"
        self.url = f"https://{self.listen}"
        self.process: Process | None = None
        self.fault = ""

    def start(self) -> None:
        streams = (os.devnull, str(self.home.log), str(self.home.log))
        self.process = shared(PROGRAMS).fork("gridctl", ["watch"], environment(self.home.state), streams)

    def ask(self, request: Callable[[Client], T]) -> T:
        with closing(Client(self.home)) as client:
            return request(client)

    def health(self) -> dict[str, Any]:
        with suppress(NoResponse):
            return self.ask(Client.health)
        return {}

    def strike(self, fault: str) -> None:
        self.fault = fault
        if fault == "cut-off":
            self.link.up.clear()
        else:
            self.process.send_signal(signal.SIGKILL if fault == "killed" else signal.SIGSTOP)

    def heal(self) -> None:
        self.link.heal()
        if self.fault == "killed":
            self.process.wait(DEADLINE_S)
            self.start()
        elif self.fault == "frozen":
            self.process.send_signal(signal.SIGCONT)
        self.fault = ""

    def close(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait(DEADLINE_S)
        self.link.close()


class Trio:
    def __init__(self, server: Postgres, members: list[Member]) -> None:
        self.server, self.members, self.database = server, members, server.new_database()

    def sql(self, text: str) -> list[tuple[Any, ...]]:
        return self.server.sql(text, self.database)

    def leader(self) -> Member:
        """Wait for a leader that was not struck."""
        return wait_for(
            "one leads",
            lambda: next(
                (m for m in self.members if not m.fault and m.health().get("role") == "leader"), None
            ),
        )

    def standby(self) -> Member:
        leader = self.leader()
        return next(member for member in self.members if member is not leader and not member.fault)

    def heal(self) -> None:
        for member in self.members:
            member.heal()
        wait_for("all know the leader", lambda: all(m.health().get("leader") for m in self.members))

    def strike_after(self, fault: str, matches: Callable[[Record], bool]) -> threading.Event:
        """Strike the leader after it has written such a record, and before its next one is answered."""
        struck, lock, seq = threading.Event(), threading.Lock(), self.records()[-1].seq

        def watch(tail: Tail) -> None:
            with lock:
                if not struck.is_set() and any(map(matches, tail.new())):
                    (url,) = self.sql("SELECT leader FROM gridctl.cluster")[0]
                    next(m for m in self.members if m.url == url).strike(fault)
                    struck.set()

        for member in self.members:
            tail = Tail(member.home.journal, seq)
            member.link.on_request = lambda tail=tail: watch(tail)
        return struck

    def records(self) -> list[Record]:
        return list(read(self.leader().home.journal))

    def check(self) -> None:
        """No mirror has a record that the database lacks, and terms never interleave."""
        rows = self.sql("SELECT hash, term FROM gridctl.journal ORDER BY seq")
        assert [term for _, term in rows] == sorted(term for _, term in rows)
        wait_for("all catch up", lambda: all(m.health()["journal_seq"] >= len(rows) for m in self.members))
        contents = set()
        for home in (member.home for member in self.members):
            assert verify(home.journal).ok
            assert [record.hash for record in read(home.journal)][: len(rows)] == [row[0] for row in rows]
            lines = b"".join(path.read_bytes() for path in segments(home.journal)).split(b"\n")
            contents.add(tuple(lines[: len(rows)]))
            assert PASSWORD not in home.log.read_text()
        assert len(contents) == 1


@contextmanager
def controllers(
    server: Postgres,
    home: Home,
    *,
    history: str = "",
    timeout_s: float = 1.5,
    linked: bool = True,
    outage_s: float = 3600.0,
) -> Iterator[Trio]:
    """Move `home` to a new database, and add two controllers beside it."""
    root = home.state
    with ExitStack() as stack:
        homes = [home, *(Home.at(f"{root}{letter}") for letter in "bc")]
        trio = Trio(server, [stack.enter_context(closing(Member(one, server))) for one in homes])
        first, *others = trio.members
        options = ["--database", "-", "--listen", first.listen, "--history", history or f"{root}-history"]
        gridctl(root, "ha", "enable", *options, *YES, types=server.url(trio.database))
        settings = root / "ha" / "ha.toml"
        settings.write_text(settings.read_text().replace("timeout_s = 0.5", f"timeout_s = {timeout_s}"))
        settings.write_text(settings.read_text().replace("outage_s = 30.0", f"outage_s = {outage_s}"))
        gridctl(root, "ha", "invite", f"{root}-invitation", *YES)
        for member in others:
            gridctl(member.home.state, "ha", "join", f"{root}-invitation", "--listen", member.listen)
        for member in trio.members:
            url = server.url(trio.database, member.link.port * linked)
            (member.home.config / "ha" / "database.url").write_text(url)
            member.start()
        try:
            trio.heal()
            yield trio
        finally:
            for member in trio.members:
                print(f"== {member.url}\n{member.home.log.read_text()[-3000:]}")


class Pager(ThreadingHTTPServer):
    """A webhook that counts each message. `on_page` is called before it answers."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Page)
        self.pages: Counter[tuple[str, str]] = Counter()  #: by thread and event
        self.bodies: list[dict[str, Any]] = []
        self.on_page: Callable[[], object] = lambda: None
        receiver = f'name = "rota"\nkind = "webhook"\nurl = "http://127.0.0.1:{self.server_port}/"'
        self.config = f'[[receiver]]\n{receiver}\n[[route]]\nname = "all"\nreceivers = ["rota"]\n'
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def check(self, records: Callable[[], list[Record]]) -> None:
        """Every notice that was begun has arrived, and a receiver that drops repeated ids has each once."""

        def settled() -> list[list[str]]:
            found, arrived = records(), {body["message_id"] for body in self.bodies[:]}
            begun = {r.data["sending"]["message_id"][:32] for r in found if "sending" in r.data}
            sent = [r.data["message_id"][:32] for r in found if r.data.get("state") == "sent"]
            return [sent] * (begun == arrived == set(sent))

        (sent,) = wait_for("each notice has arrived and is journaled", settled)
        assert len(sent) == len(set(sent))
        counts = Counter({b["message_id"]: (b["key"], b["event"]) for b in self.bodies[:]}.values())
        assert all(counts[key, "opened"] <= counts[key, "closed"] + 1 for key, _ in counts)

    def close(self) -> None:
        self.shutdown()
        self.server_close()


class _Page(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.bodies.append(body)
        self.server.pages[body["thread"], body["event"]] += 1
        self.server.on_page()
        with suppress(OSError):
            self.send_response_only(204)
            self.end_headers()
