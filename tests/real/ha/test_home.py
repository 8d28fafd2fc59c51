"""Three controllers and real agents, without a job: what a person sees of a fail-over and of both moves."""

import json
import signal
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from gridagent.common.enrolment import join, renew
from gridagent.common.identity import IdentityError
from gridagent.common.journal import read
from gridagent.wire import StreamRecord
from gridctl.cli.exits import Exit
from gridctl.ha.history import copy_history, prune_spool
from gridctl.history.storage.base import LocalStore
from gridctl.history.storage.compact import HistoryPaths, compact
from gridctl.history.storage.locate import store_at
from gridctl.history.storage.spool import Spool
from gridctl.home import Home
from gridctl.model.plans import Request
from gridctl.model.policy import Retention
from gridctl.model.runs import Incident, Run
from gridctl.trust import Authority
from gridctl.trust.escrow import Escrow
from support.fleets.agents import free_port
from support.fleets.command_line import data, environment, gridctl
from support.fleets.controllers import Pager, Trio, controllers, surely
from support.fleets.forkserver import run
from support.fleets.standbys import YES
from support.fleets.swap_fleet import SwapFleet, gate, parked, swap_fleet, training, wait_for
from support.services.postgres import PASSWORD, Postgres
from support.services.s3 import moto
from support.services.secret_service import secret_service

RECORDING = Path(__file__).parents[3] / "recordings" / "ecc-storm.jsonl.gz"


def succeeds(home: Path, *arguments: str) -> None:
    """A loaded machine may add a fail-over."""
    wait_for(" ".join(arguments), lambda: run(list(arguments), environment(home), "").returncode == 0)


def granted(request: Callable[..., object], *arguments: object) -> bool:
    try:
        return bool(request(*arguments))
    except IdentityError:
        return False


@pytest.fixture
def fleet() -> Iterator[SwapFleet]:
    with swap_fleet() as made:
        made.home = Home.at(made.root / "c")
        made.home.make_state()
        made.home.trust.symlink_to(made.authority.trust_dir)
        made.nodes("n1")
        made.nodes("n2", config=f'sources = ["replay:{RECORDING}?node=n2&speed=400&start=trigger"]')
        yield made


def test_from_one_controller_to_three_and_back(fleet: SwapFleet, server: Postgres) -> None:
    root = fleet.home.state
    assert "single controller" in gridctl(root, "ha", "status", expect=Exit.REFUSED).stderr
    fleet.controller()
    gridctl(root, "freeze", "before", *YES)
    with controllers(server, fleet.home, timeout_s=3.0) as trio, closing(Pager()) as pager:
        standby = trio.standby().home
        standby.notify_file.write_text(pager.config)
        wait_for("all have the file", lambda: all(m.home.notify_file.exists() for m in trio.members))
        succeeds(standby.state, "thaw", "before", *YES)
        a_fault_without_a_database_is_paged_once(fleet, trio, pager)
        the_next_leader_has_the_files(fleet, trio)
        trio.check()

        last, *others = reversed(trio.members)
        gridctl(last.home.state, "ha", "disable", *YES)
        wait_for("the others stop acting", lambda: all("ha disable" in m.health()["problem"] for m in others))
        last.start()
        assert wait_for("it serves", last.health)["role"] == "single"
        gridctl(last.home.state, "journal", "verify")
        audits = list(dict.fromkeys(record.data.get("what") for record in read(last.home.journal)))
        wanted = ["freeze", "ha-enable", "ha-invite", "ha-join", "thaw", "revoke", "ha-disable"]
        assert [what for what in audits if what in wanted] == wanted
        assert next(iter(pager.pages.values())) == 1


def a_fault_without_a_database_is_paged_once(fleet: SwapFleet, trio: Trio, pager: Pager) -> None:
    first, root = trio.members[0], fleet.home.state
    trio.server.crash()
    try:
        wait_for("all notice", lambda: all(member.health()["problem"] for member in trio.members))
        (fleet.agents["n2"].home / "replay.go").touch()
        refused = gridctl(root, "thaw", *YES, expect=Exit.REFUSED).stderr
        doctor = gridctl(root, "doctor", "-o", "json", expect=Exit.NOT_VERIFIED).stdout
        console = first.ask(lambda client: next(client.live())).health.why_read_only
        for text in (refused, doctor, console):
            assert "no database at 127.0.0.1" in text
            assert PASSWORD not in text
        assert "directly" in gridctl(root, "freeze", "lm", *YES).stderr
        wait_for(
            "it sees the fault", lambda: "Xid 48" in str(first.ask(lambda c: c.get("findings", "n2", list)))
        )
        assert not pager.pages

        paged = threading.Event()

        def freeze_the_sender() -> None:
            if not paged.is_set():
                (url,) = trio.sql("SELECT sender FROM gridctl.notices")[0]
                next(member for member in trio.members if member.url == url).strike("frozen")
                paged.set()

        pager.on_page = freeze_the_sender
    finally:
        trio.server.start()
    wait_for("somebody is paged", paged.is_set)
    trio.leader()
    trio.heal()
    wait_for("it is journaled", lambda: any(r.data.get("state") == "sent" for r in trio.records()))
    (incident,) = [i for i in trio.standby().ask(lambda c: c.view("incidents", Incident)) if i.node == "n2"]
    assert "Xid 48" in str(incident.findings)
    assert pager.pages[incident.id, "opened"] == 1


def the_next_leader_has_the_files(fleet: SwapFleet, trio: Trio) -> None:
    old, n1 = trio.leader(), fleet.agents["n1"].home
    wait_for("n1 knows the controllers", (n1 / "trust" / "controller.url").exists)
    escrow = Escrow(old.home.trust, "lab")
    escrow.rotate()
    old.home.policy_file.write_text("band_steps = 17\n")
    token = data(old.home.state, "enroll", "n9", "--address", fleet.agents["n1"].url[len("https://") :])[
        "token"
    ]
    gridctl(old.home.state, "revoke", "n2", *YES)
    old.strike("killed")

    new = trio.leader().home
    assert Escrow(new.trust, "lab").generations == escrow.generations
    for name in ("fleet.toml", "policy.toml", "trust/crl.pem"):
        assert (new.config / name).read_bytes() == (old.home.config / name).read_bytes()
    wait_for("n9 joins", lambda: granted(join, token, fleet.root / "n9"))
    wait_for("n1 renews", lambda: granted(renew, n1))
    assert not granted(renew, fleet.agents["n2"].home)
    assert not granted(join, token, fleet.root / "again")
    stored = b"".join(row[0] for row in trio.sql("SELECT sealed FROM gridctl.files"))
    assert not [s for s in ("PRIVATE KEY", "webhook", *escrow.generations.values()) if s.encode() in stored]
    wait_for("it is audited", lambda: any(r.data.get("what") == "revoke" for r in trio.records()))
    trio.heal()


@pytest.mark.rotating
def test_the_audit_key_is_shared_and_a_lost_database_is_replaced(fleet: SwapFleet, server: Postgres) -> None:
    with controllers(server, fleet.home) as trio:
        first, second, _ = (member.home for member in trio.members)
        with secret_service() as keyring:
            done = run(["audit", "sign"], {**keyring, "GRIDCTL_HOME": str(first.state)}, "")
            assert done.returncode == 0, done.stderr
        gridctl(second.state, "audit", "sign")
        wait_for("both have arrived", lambda: first.checkpoints.read_text().count("\n") >= 2)
        assert len({json.loads(line)["key"] for line in first.checkpoints.read_text().splitlines()}) == 1
        terms = trio.sql("SELECT max(term) FROM gridctl.journal")
        trio.check()
    server.sql(f"DROP DATABASE {trio.database} (FORCE)")
    gridctl(second.state, "ha", "disable", *YES, expect=Exit.REFUSED)
    gridctl(second.state, "ha", "disable", "--without-database", *YES)
    with controllers(server, second) as trio:
        assert trio.sql("SELECT min(term) FROM gridctl.journal WHERE term > 0") > terms
        gridctl(trio.members[2].home.state, "audit", "verify")


@pytest.mark.rotating
def test_the_next_leader_carries_out_an_abort_and_a_decision(fleet: SwapFleet, server: Postgres) -> None:
    fleet.nodes("n3", "n4")
    fleet.home.policy_file.write_text("auto = true\n")
    fleet.train("n1", "n2", "n3")
    fleet.park("n4", 2)
    with controllers(server, fleet.home, timeout_s=5.0) as trio:

        def runs() -> list[tuple[str, str]]:
            return [
                (r.who, r.state) for r in surely(lambda: trio.leader().ask(lambda c: c.view("runs", Run)))
            ]

        trio.leader().ask(lambda client: training(client) and parked(client, 2))
        struck = trio.strike_after("killed", lambda record: record.data.get("decision") == "swap_now")
        (fleet.agents["n2"].home / "replay.go").touch()
        wait_for("the leader is killed", struck.is_set)
        wait_for("the node is evacuated", lambda: runs() == [("policy", "done")])
        trio.heal()

        old = trio.leader()
        plan = old.ask(lambda client: client.plan(Request(node="n3", who="ann")))
        source, seq = fleet.agents["n3"].process, old.health()["journal_seq"]

        def stop_the_agent() -> None:  # so that the abort has to wait for the cordon
            if any(r.data.get("step") == "engage" for r in read(old.home.journal, seq)):
                source.send_signal(signal.SIGSTOP)

        old.link.on_request = stop_the_agent
        begun = old.ask(lambda client: client.apply(plan.id, gate(plan)))
        wait_for(
            "it cordons", lambda: any(r.data.get("step") == "cordon" for r in read(old.home.journal, seq))
        )
        old.ask(lambda client: client.abort(begun.id, gate(plan)))
        old.strike("killed")
        old.link.heal()
        trio.leader()
        source.send_signal(signal.SIGCONT)
        wait_for("the run ends", lambda: runs()[1][1] not in ("running", "interrupted"))
        assert runs()[1] == ("ann", "aborted")
        fleet.finish_job()


@pytest.mark.matrix
def test_two_leaders_archive_each_sample_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    began_s = int(time.time()) - 2000

    def place(name: str, seconds: range, store: str) -> HistoryPaths:
        with closing(Spool(tmp_path / name)) as spool:
            for second in seconds:
                sample = {"device": "gpu:0", "v": {"temp_c": 50}}
                t_unix_s = began_s + second
                spool.write(
                    [
                        StreamRecord(
                            seq=second + 1, t_unix_s=t_unix_s, node="n1", boot="b", kind="sample", v=sample
                        )
                    ],
                    t_unix_s,
                )
        return HistoryPaths(tmp_path / "journal", tmp_path / name, store_at(store))

    with moto() as (endpoint, _):
        settings = {
            "ACCESS_KEY_ID": "a",
            "SECRET_ACCESS_KEY": "b",
            "ALLOW_HTTP": "true",
            "REGION": "us-east-1",
        }
        for name, value in {**settings, "ENDPOINT_URL": endpoint}.items():
            monkeypatch.setenv(f"AWS_{name}", value)
        urllib.request.urlopen(urllib.request.Request(f"{endpoint}/fleet", method="PUT")).close()
        old = place("old", range(0, 610, 10), str(tmp_path / "history"))
        new = place("new", range(100, 1010, 10), "s3://fleet/history")
        compact(old, Retention())
        copy_history(old.store, new.store)
        prune_spool(new)
        compact(new, Retention())
        copy_history(new.store, back := LocalStore(tmp_path / "back"))
    files = back.catalog().files_for("samples")
    assert all(map(back.matches_digest, files))
    assert sum(file.rows for file in files) == 100


@pytest.mark.matrix
def test_bad_input_is_refused_and_changes_nothing(tmp_path: Path, server: Postgres) -> None:
    home, other = Home.at(tmp_path / "a"), Home.at(tmp_path / "b")
    for one in (home, other):
        Authority.ephemeral(one.trust, "lab")
        one.fleet_file.write_text('[fleet]\nname = "lab"\n')
    url, file = server.url(server.new_database()), str(tmp_path / "invitation")
    listen = ("--listen", f"127.0.0.1:{free_port()}")
    enable = ("enable", "--database", url, *listen, "--history", str(tmp_path / "history"), *YES)

    def refused(where: Home, words: str, *arguments: str) -> None:
        done = run(["ha", *arguments], environment(where.state), "")
        assert done.returncode
        assert words in done.stderr
        assert PASSWORD not in done.stderr

    refused(home, "--listen must be", *enable, "--listen", "7444")
    refused(home, "give --history", *enable, "--history", "")
    refused(home, "not of the form", *enable, "--database", "-")
    refused(home, "does not exist", *enable, "--database", f"{url}x")
    assert not (home.config / "ha").exists()
    gridctl(home.state, "ha", *enable)
    refused(home, "--yes", "invite", file)
    gridctl(home.state, "ha", "invite", file, *YES)
    assert "silent" in gridctl(home.state, "ha", "status", expect=Exit.NOT_VERIFIED).stdout
    refused(home, "already", *enable)
    refused(home, "exists", "invite", file, *YES)
    refused(home, "not a silent controller", "forget", "x")
    refused(other, "use an empty database", *enable)
    refused(other, "holds a fleet already", "join", file, *listen)
    refused(other, "was not written by", "join", str(home.fleet_file), *listen)
    gridctl(home.state, "ha", "forget", f"https://{listen[1]}")
    assert gridctl(home.state, "ha", "status", "-o", "json", expect=Exit.NOT_VERIFIED).stdout.strip() == "[]"
    (home.config / "ha" / "ha.toml").write_text("timeout = 1\n")
    refused(home, "ha.toml", "status")
