"""The printed rules in the kernel, between two network namespaces that the test makes."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from gridagent.wire import NodeStatus, Owner, RankStatus, SpareStatus
from gridctl.deploy.firewall import PORTS, rules_for
from gridctl.errors import Refused, UsageError
from gridctl.model.fleet import Node
from support.programs import need

UID = 61001
LISTEN = f"""
import encodings.idna, os, socket, sys
kept = []
for uid, port in ({UID}, 40000), ({UID}, 29500), ({UID}, 8080), ({UID}, 47443), ({UID + 1}, 40001):
    os.seteuid(uid)
    kept.append(socket.create_server(("0.0.0.0", port)))
    os.seteuid(0)
print(flush=True)
sys.stdin.read()
"""
CONNECT = "import socket; socket.create_connection(('192.0.2.1', {}), {}, ('192.0.2.{}', 0))"


def node(number: int, **processes) -> Node:
    name, url = f"n{number}", f"https://192.0.2.{number}:47443"
    return Node(name=name, url=url, reachable=True, status=NodeStatus(name, url, "", "", "", 0, **processes))


def rank(job: str, number: int, uid: int) -> list[RankStatus]:
    return [RankStatus(job, number, 2, f"s{number}", 1, 0, 0, True, owner=Owner(uid, uid))]


NODES = [
    node(1, ranks=rank("llm", 0, UID)),
    node(2, ranks=rank("llm", 1, UID)),
    node(3, spares=[SpareStatus("p", 1, True, "parked")]),
    node(4, ranks=rank("half", 0, UID + 1)),
]


@contextmanager
def namespace(code: str) -> Iterator[int]:
    command = ["unshare", "-n", sys.executable, "-c", code]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        if not process.stdout.readline():
            pytest.skip("cannot make a network namespace")
        yield process.pid


def inside(pid: int, *command: str, text: str = "") -> str:
    """Return what the command prints as errors."""
    words = ["nsenter", "-n", "-t", str(pid), *command]
    return subprocess.run(words, input=text, text=True, capture_output=True, check=False).stderr


def test_only_the_jobs_nodes_and_spares_reach_its_ports() -> None:
    need("nft", "ip")
    with namespace(LISTEN) as here, namespace("import sys; print(flush=True); sys.stdin.read()") as there:
        link = f"link add v0 type veth peer name v1 netns {there}\n"
        link += "addr add 192.0.2.1/24 dev v0\nlink set v0 up\n"
        assert not inside(here, "ip", "-b", "-", text=link)
        addresses = "".join(f"addr add 192.0.2.{last}/24 dev v1\n" for last in range(2, 6))
        assert not inside(there, "ip", "-b", "-", text=addresses + "link set v1 up\n")

        def connect(last: int, port: int, timeout_s: float = 60) -> str:
            return inside(there, sys.executable, "-Sc", CONNECT.format(port, timeout_s, last))

        assert not inside(here, "nft", "-f", "-", text=rules_for("llm", NODES, PORTS, ["192.0.2.0/24"]))
        assert not connect(4, 40000)
        rules = rules_for("llm", NODES, PORTS, ["192.0.2.5", "2001:db8::/32"])
        assert not inside(here, "nft", "-f", "-", text=rules)
        for admitted in (2, 40000), (3, 29500), (5, 40000), (4, 8080), (4, 47443), (4, 40001):
            assert not connect(*admitted), admitted
        assert "timed out" in connect(4, 40000, 0.5)
        assert "timed out" in connect(4, 29500, 0.5)


def test_another_users_spare_does_not_admit_its_node() -> None:
    parked = [
        node(at, spares=[SpareStatus("p", 1, True, "parked", owner=Owner(uid, uid, guest=True))])
        for at, uid in ((7, UID), (9, UID + 1))
    ]
    rules = rules_for("llm", NODES + parked, PORTS, [])
    assert ("192.0.2.7" in rules, "192.0.2.9" in rules) == (True, False)


def test_bad_input_and_incomplete_jobs_get_no_rules() -> None:
    for ports in ("", "0", "9-1", "1-70000", "1-2-3", "²", "1 accept", "9" * 5000):
        with pytest.raises(UsageError, match="--ports"):
            rules_for("llm", NODES, ports, [])
    for network in ("", "n1", "192.0.2.0/33", "2001:db8::1%a }"):
        with pytest.raises(UsageError, match="--allow"):
            rules_for("llm", NODES, PORTS, [network])
    for job, why in ("none", "no job"), ("half", "locked out"):
        with pytest.raises(Refused, match=why):
            rules_for(job, NODES, PORTS, [])
