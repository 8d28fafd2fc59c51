"""Three controllers lose their database, their nodes, a sender of a page or of a drain, or everything."""

import os
import re
import shutil
import socket
import threading
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

import pytest

from gridagent.common.journal import read
from gridctl.cli.exits import Exit
from gridctl.common import contexts
from gridctl.ha.database import Database
from gridctl.ha.shared import checks
from gridctl.home import Home
from gridctl.trust.people import Invitation
from support.fleets.command_line import data, gridctl
from support.fleets.controllers import FAULTS, Pager, controllers
from support.fleets.standbys import YES
from support.fleets.swap_fleet import SwapFleet, controller_of, swap_fleet, wait_for
from support.programs import need
from support.services.postgres import Link, Postgres, postgres
from support.services.slurm import Cluster, state

pytestmark = pytest.mark.matrix

RECORDING = Path(__file__).parents[3] / "recordings" / "ecc-storm.jsonl.gz"


@pytest.fixture
def fleet() -> Iterator[SwapFleet]:
    with swap_fleet() as made:
        made.home = Home.at(made.root / "c")
        made.home.make_state()
        shutil.copytree(made.authority.trust_dir, made.home.trust)
        made.nodes("n1", config=f'sources = ["replay:{RECORDING}?node=n2&speed=400&start=trigger"]')
        yield made


def cordon(fleet: SwapFleet) -> None:
    client = fleet.agents["n1"].client()
    client.lease(fence=(fence := client.status().fence + 1_000_000))
    client.op("node.cordon", {"reason": "Xid 79"}, fence=fence)
    client.lease(fence=fence, ttl_s=0.0)


@pytest.mark.rotating
def test_a_lost_database_is_paged_and_a_killed_sender_is_repeated(fleet: SwapFleet, server: Postgres) -> None:
    with closing(Pager()) as pager, controllers(server, fleet.home, timeout_s=5.0, outage_s=3.0) as trio:
        fleet.home.notify_file.write_text(pager.config)
        wait_for("all have the file", lambda: all(m.home.notify_file.exists() for m in trio.members))
        server.crash()
        try:
            wait_for("each pages", lambda: pager.pages["no-leader-testfleet", "opened"] == 3)
            assert all("no database at" in body["text"] for body in pager.bodies)
            wait_for("it is noted", (fleet.home.config / "ha" / "outage.json").exists)
            trio.members[0].strike("killed")
        finally:
            server.start()
        trio.heal()
        wait_for("each closes it", lambda: pager.pages["no-leader-testfleet", "closed"] == 3)
        assert [body["key"] for body in pager.bodies] == ["gridctl/all/no-leader-testfleet"] * 6

        pager.bodies.clear()
        old = trio.leader()
        pager.on_page = lambda: old.fault or old.strike("killed")
        (fleet.agents["n1"].home / "replay.go").touch()
        wait_for("the sender is killed", lambda: old.fault)
        pager.check(trio.records)
        ids = [body["message_id"] for body in pager.bodies]
        assert ids.count(ids[0]) == 2


class Firewall(Link):
    """Ends the connections of the processes in `barred`."""

    barred: tuple[int, ...] = ()

    def _pump(self, source: socket.socket, target: socket.socket, hook: str) -> None:
        with suppress(OSError):
            port = (source if hook == "on_request" else target).getpeername()[1]
            while (chunk := source.recv(1 << 16)) and not any(self._owns(pid, port) for pid in self.barred):
                target.sendall(chunk)
        for end in (source, target):
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)

    def _owns(self, pid: int, port: int) -> bool:
        rows = map(str.split, Path(f"/proc/{pid}/net/tcp").read_text().splitlines())
        names = {f"socket:[{row[9]}]" for row in rows if row[1].endswith(f":{port:04X}")}
        return any(fd.resolve().name in names for fd in Path(f"/proc/{pid}/fd").iterdir())


@pytest.mark.rotating
def test_a_leader_without_nodes_gives_way_only_to_one_with(fleet: SwapFleet, server: Postgres) -> None:
    (host, port), file = fleet.agents["n1"].url.removeprefix("https://").split(":"), fleet.home.fleet_file
    with closing(Firewall(int(port), host)) as wall:
        file.write_text(file.read_text().replace(f":{port}", f":{wall.port}"))
        with controllers(server, fleet.home, timeout_s=5.0) as trio:
            old, connected = trio.leader(), trio.standby()
            wall.barred = tuple(m.process.pid for m in trio.members if m is not connected)
            wait_for("it gives way", lambda: trio.leader() is connected)
            problems = {m["url"]: m["problem"] for m in data(old.home.state, "ha", "status")}
            assert (problems[old.url], problems[connected.url]) == ("it reaches no node", "")
            connected.strike("killed")
            assert trio.leader() is not connected


@pytest.mark.rotating
@pytest.mark.parametrize("moment", ["before", "after"])
@pytest.mark.parametrize("fault", FAULTS)
def test_a_drain_is_made_once(
    fleet: SwapFleet, server: Postgres, monkeypatch: pytest.MonkeyPatch, fault: str, moment: str
) -> None:
    calls, go, wrapper = fleet.out / "calls", fleet.out / "go", fleet.out / "scontrol"
    hold = f"echo >>{calls}; while [ -e {calls} -a ! -e {go} ]; do sleep 0.1; done"
    wrapper.write_text(f'#!/bin/sh\n{need("scontrol")} "$@" || exit\ncase "$*" in *=DRAIN*) {hold};; esac\n')
    wrapper.chmod(0o755)
    with closing(Cluster(2)) as slurm:
        slurm.up()
        monkeypatch.setenv("PATH", f"{fleet.out}:{os.environ['PATH']}")
        with fleet.home.fleet_file.open("a") as file:
            file.write(f'[slurm]\nconf = "{slurm.root}/slurm.conf"\n')
        with controllers(server, fleet.home, timeout_s=3.0) as trio:
            old, struck = trio.leader(), threading.Event()

            def states() -> list[str]:
                return [r.data["state"] for r in trio.records() if r.data.get("what") == "slurm-drain"]

            def strike_once_begun() -> None:  # the standbys have the record; the leader awaits its answer
                if not struck.is_set():
                    ((seq,),) = trio.sql("SELECT last_seq FROM gridctl.cluster")
                    wait_for("it is copied", lambda: list(read(witness.home.journal, seq - 1)))
                    if any(r.data.get("state") == "begun" for r in read(witness.home.journal)):
                        old.strike(fault)
                        struck.set()

            if moment == "before":
                witness, old.link.on_answer = trio.standby(), strike_once_begun
            cordon(fleet)
            if moment == "before":
                wait_for("the leader is struck", struck.is_set)
            else:
                wait_for("Slurm has the drain", calls.exists)
                old.strike(fault)
            go.touch()
            wait_for("it is journaled", lambda: "done" in states())
            assert state(slurm, "n1").startswith("drained gridctl: cordoned: Xid 79")
            slurm("scontrol", "update", "NodeName=n1", "State=RESUME")
            trio.heal()
            trio.check()
            assert (calls.read_text(), states().count("done")) == ("\n", 1)
            assert "drain" not in state(slurm, "n1")


@pytest.mark.rotating
def test_a_standby_answers_and_its_backup_restores_alone(fleet: SwapFleet, server: Postgres) -> None:
    backup, new = str(fleet.out / "backup"), Home.at(fleet.root / "new")
    stdin, passphrase = ("--passphrase-file", "-"), "correct horse battery"
    query = ("sql", "SELECT what FROM audit WHERE what = 'freeze'")
    with controllers(server, fleet.home, timeout_s=5.0) as trio:
        standby = trio.standby()
        token = gridctl(standby.home.state, "team", "invite", "ann", "--role", "admin", *YES).stdout
        gridctl(ann := fleet.root / "ann", "context", "add", "prod", token)
        gridctl(standby.home.state, "freeze", "lm", *YES)
        wait_for("it is copied", lambda: "freeze" in gridctl(standby.home.state, *query).stdout)
        for words in (query, ("audit", "show")):
            only_standby = replace(contexts.load(ann, "prod"), urls=(standby.url,))
            contexts.save(contexts.folder(ann, "prod"), only_standby)
            assert "freeze" in gridctl(ann, *words).stdout
        invitation = Invitation.decode(gridctl(ann, "team", "invite", "bob", *YES).stdout)
        assert all(member.listen in invitation.url for member in trio.members)
        cordon(fleet)
        # Not verified, because a throwaway fleet keeps no root key.
        gridctl(
            standby.home.state, "backup", "create", backup, *stdin, types=passphrase, expect=Exit.NOT_VERIFIED
        )

        gridctl(standby.home.state, "controller", "stop", *YES)
        standby.process.wait(60)
        assert {m["url"]: m["role"] for m in data(ann, "ha", "status")}[standby.url] == "silent"
    server.sql(f"DROP DATABASE {trio.database} (FORCE)")
    done = gridctl(new.state, "backup", "restore", backup, *stdin, types=passphrase)
    assert "single controller" in done.stderr
    with controller_of(new) as client:
        try:
            assert client.health()["role"] == "single"
            gridctl(new.state, "journal", "verify")
            assert len(re.findall("freeze", gridctl(new.state, *query).stdout)) == 2
            gridctl(new.state, "revoke", "admin/ann", *YES)  # in a team, a thaw takes two
            gridctl(new.state, "thaw", *YES)
            gridctl(new.state, "uncordon", "n1", *YES)
            assert not fleet.agents["n1"].client().status().cordoned
        finally:
            client.stop()


@pytest.mark.rotating
def test_an_asynchronous_replica_is_reported_and_the_controllers_still_start(fleet: SwapFleet) -> None:
    def warnings() -> str:
        return " ".join(text for state, text in checks(fleet.home) if state == "warn")

    def configure(setting: str) -> None:
        server.sql(f"ALTER SYSTEM SET {setting}")
        server.sql("SELECT pg_reload_conf()")

    with postgres() as server, server.replica(), controllers(server, fleet.home) as trio:
        assert "replicated asynchronously" in trio.leader().home.log.read_text()
        assert "set synchronous_standby_names" in warnings()
        configure("synchronous_standby_names = '*'")
        wait_for("doctor is content", lambda: "asynchronously" not in warnings())
        configure("synchronous_commit = local")
        wait_for("doctor warns again", lambda: "set synchronous_commit = on" in warnings())


@pytest.mark.rotating
def test_a_replica_that_is_away_counts_and_a_plain_proxy_does_not(server: Postgres) -> None:
    with closing(Link(server.port)) as link, closing(Database(server.url("postgres", link.port))) as database:
        assert database.hazards() == []
        server.sql("SELECT pg_create_physical_replication_slot('away')")
        found = database.hazards()
        server.sql("SELECT pg_drop_replication_slot('away')")
        assert "asynchronously" in found[0]


@pytest.mark.rotating
@pytest.mark.parametrize("mode", ["session", "transaction"])
def test_a_pooler_is_reported(fleet: SwapFleet, server: Postgres, mode: str) -> None:
    root = fleet.home.state
    options = ["--database", "-", "--listen", "127.0.0.1:7440", "--history", f"{root}-history"]
    with server.pooler(mode) as port:
        done = gridctl(root, "ha", "enable", *options, *YES, types=server.url(server.new_database(), port))
        assert "behind a connection pooler" in done.stderr
        assert any("behind a connection pooler" in text for _, text in checks(fleet.home))
