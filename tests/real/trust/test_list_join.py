"""One token for a list of nodes, with a real controller and the commands that a user types."""

import itertools
import re
import socket
from collections.abc import Iterator
from contextlib import closing

import pytest

from gridagent.common import enrolment
from gridagent.common.enrolment import JoinToken, NotNow, renew
from gridagent.common.home import Home
from gridagent.common.identity import own_identity
from gridagent.common.journal import read
from gridagent.node.joining.command import join_with_token
from gridagent.node.joining.request import Wish
from gridctl.cli.exits import Exit
from gridctl.control.doctor import checks
from gridctl.model.cluster import hostlist
from gridctl.trust.list_tokens import Terms
from support.fleets.agents import DEADLINE_S, free_port, wait_for
from support.fleets.command_line import data, gridctl
from support.fleets.controllers import controllers
from support.fleets.joining import Site, end, new_site
from support.fleets.standbys import YES
from support.fleets.team import laptop
from support.services.postgres import postgres
from support.services.slurm import Cluster

_HOSTS = itertools.count(1)


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    with new_site() as made:
        made.watch()
        yield made


def enroll(site: Site, *words: str) -> str:
    return gridctl(site.home.state, "enroll", *words).stdout.strip()


def named(node: str) -> list[str]:
    return ["--node", node, "--address", f"127.0.6.{next(_HOSTS)}", "--port", str(free_port())]


def doctor(site: Site, what: str) -> str:
    return "\n".join(check.text for check in checks(site.home) if check.what == what)


def reachable(site: Site) -> set[str]:
    return {node["name"] for node in data(site.home.state, "nodes") if node["reachable"]}


@pytest.mark.parametrize(("count", "started"), [(8, 2), pytest.param(256, 64, marks=pytest.mark.rotating)])
def test_a_fleet_joins_at_once_with_one_token(count: int, started: int) -> None:
    switches = {"r1": "gpu-[001-004]", "r2": f"gpu-[005-{count:03}]"}
    with new_site("".join(f'[[switch]]\nname = "{k}"\nnodes = "{v}"\n' for k, v in switches.items())) as site:
        site.watch()
        nodes, port = f"gpu-[001-{count:03}]", free_port()
        names, token = hostlist.expand(nodes), enroll(site, nodes, "--address", f":{port}")
        assert f"not monitored: {nodes};" in doctor(site, "enrolment")
        hosts = {name: f"127.0.{7 + at // 200}.{1 + at % 200}" for at, name in enumerate(names)}
        with site.authority.locked():  # nobody is done before all have begun
            joins = [
                site.agent(name, "join", token, "--node", name, "--address", host, "--wait", "600")
                for name, host in hosts.items()
            ]
        for name, process in zip(names, joins, strict=True):
            assert process.wait(600) == 0, site.said(name)
            assert own_identity(site.root / name / "trust").addresses == (hosts[name],)
        assert {node.name: (node.url, node.rack) for node in site.nodes().values()} == {
            name: (f"https://{hosts[name]}:{port}", rack)
            for rack, below in switches.items()
            for name in hostlist.expand(below)
        }
        assert {r.data["node"] for r in read(site.home.journal) if r.data.get("what") == "join"} == set(names)
        assert not doctor(site, "enrolment")
        for name in (serving := names[:: count // started]):
            site.agent(name, "serve")
        wait_for("they are polled", lambda: reachable(site) == set(serving))
        assert f"on {started} of {count} nodes, like the controller" in doctor(site, "versions")


def test_a_node_finds_its_name_and_address_and_joins_once(site: Site) -> None:
    name, port = socket.gethostname().partition(".")[0], free_port()
    ada = laptop(site.home, site.root / "ada", "ada", "admin").personal
    token = data(ada, "enroll", f"{name},a2", "--address", f":{port}", "--ttl", "2d")["token"]
    assert "joined as" in site.join("a", token)
    assert site.nodes()[name].url == f"https://127.0.0.1:{port}"
    files = {path: path.stat().st_mtime_ns for path in (site.root / "a").rglob("*.[ckut]*")}
    assert "already enrolled" in site.join("a", token)
    assert files == {path: path.stat().st_mtime_ns for path in files}
    assert "already used" in site.join("twin", token, expect=1)
    assert "not for 'a3'" in site.join("twin", token, "--node", "a3", expect=1)
    assert f"already enrolled as {name}" in site.join("a", token, "--node", "a2", expect=1)
    assert f"lists {name} at" in site.join("a2", token, "--node", "a2", expect=1)
    assert "own address" in site.join("a2", token, "--node", "a2", "--address", "0.0.0.0", expect=1)
    site.join("a2", token, "--node", "A2.example.org", "--address", "127.0.0.2")
    assert renew(site.root / "a2").name == "a2"


def test_a_token_ends_with_its_lifetime_or_when_it_is_withdrawn(site: Site) -> None:
    late = site.authority.enroll_list(Terms(racks={"b1": ""}, expires_unix_s=1)).encode()
    assert "has expired" in site.join("b1", late, *named("b1"), expect=1)
    assert "b1; their token has expired" in doctor(site, "enrolment")
    made = gridctl(site.home.state, "enroll", "b[1-3]")
    gridctl(site.home.state, "revoke", "b1", *YES)
    assert "withdrawn" in site.join("b1", made.stdout, *named("b1"), expect=1)
    site.join("b2", made.stdout, *named("b2"))
    gridctl(site.home.state, "revoke", re.search(r"token/\w+", made.stderr)[0], *YES)
    assert "withdrawn" in site.join("b3", made.stdout, *named("b3"), expect=1)
    assert renew(site.root / "b2").name == "b2"


def test_a_node_moves_only_after_it_is_revoked(site: Site) -> None:
    site.join("d1", first := enroll(site, "d[1]"), *named("d1"))
    url, token = site.nodes()["d1"].url, enroll(site, "d[1]")
    assert "is enrolled for" in site.join("d1", token, "--address", "127.0.0.3", expect=1)
    site.join("reinstalled", token, "--node", "d1")
    assert site.nodes()["d1"].url == url
    gridctl(site.home.state, "revoke", "d1", *YES)
    assert "withdrawn" in site.join("d1", first, expect=1)
    site.join("d1", enroll(site, "d[1]", "--rack", "r9"), "--address", "127.0.0.3")
    assert (site.nodes()["d1"].url, site.nodes()["d1"].rack) == (
        f"https://127.0.0.3:{url.rpartition(':')[2]}",
        "r9",
    )
    assert renew(site.root / "d1").addresses == ("127.0.0.3",)


def test_a_token_for_one_node_replaces_only_an_expired_certificate(site: Site) -> None:
    site.authority.write_identity(site.root / "e1/trust", "node", "e1", ["127.0.0.1"], days=-0.001)
    token = enroll(site, "e1", "--address", f"127.0.0.1:{free_port()}")
    assert "joined as" in site.join("e1", token)
    assert "already enrolled" in site.join("e1", token)
    assert renew(site.root / "e1").name == "e1"


def test_a_revoked_key_cannot_repeat_its_join(site: Site) -> None:
    site.join("i1", token := enroll(site, "i[1]"), *named("i1"))
    trust = site.root / "i1/trust"
    site.authority.revoke(own_identity(trust).serial)
    (trust.parent / "join.key").write_bytes((trust / "node.key").read_bytes())  # as if killed at the very end
    assert "is revoked" in site.join("i1", token, expect=1)
    site.join("i1", enroll(site, "i[1]"))


def test_a_lost_answer_costs_no_join(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    def lose(*_: object) -> None:
        monkeypatch.undo()
        raise NotNow("lost")

    monkeypatch.setattr(enrolment, "verify_response", lose)
    token = JoinToken.decode(enroll(site, "f[1]"))
    assert (
        join_with_token(token, Home(site.root / "f1"), Wish(["f1"], "127.0.0.4", free_port()), 600).name
        == "f1"
    )
    assert enrolment.verify_response is not lose


def test_mistakes_make_no_token(site: Site) -> None:
    before = set(site.home.trust.glob("tokens/*"))
    for words in (
        "",
        "g[2-1]",
        "g[1-2]-",
        "g[1-2] --ttl 8d",
        "g[1-2] --address g1",
        "g[1-2] --address :99999",
    ):
        gridctl(site.home.state, "enroll", *words.split(), expect=Exit.USAGE)
    assert set(site.home.trust.glob("tokens/*")) == before


def test_a_node_waits_for_the_controller_and_follows_it() -> None:
    with new_site() as site:
        site.home.listen_file.write_text(listen := f"127.0.0.1:{free_port()}")
        joining = site.agent("h1", "join", enroll(site, "h[1]"), *named("h1"), "--wait", "600")
        wait_for("it waits", lambda: "waiting" in site.said("h1"))
        controller = site.watch(listen)
        assert joining.wait(DEADLINE_S) == 0
        end(controller)
        site.watch()
        assert "already enrolled" in site.join("h1", enroll(site, "h[1]"))
        assert renew(site.root / "h1").name == "h1"


@pytest.mark.rotating
def test_names_and_racks_come_from_slurm() -> None:
    with (
        closing(Cluster()) as slurm,
        new_site(f'[slurm]\nconf = "{slurm.environment["SLURM_CONF"]}"\n') as site,
    ):
        slurm.up()
        site.watch()
        token = enroll(site, "--slurm")
        for name in slurm.names:
            site.join(name, token, *named(name))
        assert [node.rack for node in site.nodes().values()] == ["r0", "r0", "r1", "r1"]
        assert "not know x1" in gridctl(site.home.state, "enroll", "x1", "--slurm", expect=Exit.USAGE).stderr


@pytest.mark.rotating
def test_the_leader_dies_while_nodes_join() -> None:
    with new_site() as site, postgres() as server:
        end(site.watch())
        with controllers(server, site.home) as trio:
            token, names = (
                data(trio.standby().home.state, "enroll", "k[1-16]")["token"],
                hostlist.expand("k[1-16]"),
            )
            struck = trio.strike_after("killed", lambda record: record.data.get("what") == "join")
            joins = {name: site.agent(name, "join", token, *named(name), "--wait", "600") for name in names}
            for name, process in joins.items():
                assert process.wait(600) == 0, site.said(name)
            assert struck.is_set()
            trio.heal()
            for member in trio.members:
                site.home = member.home
                wait_for("it lists all", lambda: set(site.nodes()) == set(names))
            for name in names:
                assert "already used" in site.join("twin", token, "--node", name, expect=1)
