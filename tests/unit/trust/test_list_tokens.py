"""Which node a machine is, where it serves, and what that does to fleet.toml and to `doctor`."""

import random
from pathlib import Path

import pytest

from gridagent.wire import NodeStatus
from gridctl.config.files import FleetNode, load_fleet
from gridctl.control.doctor import version_skew
from gridctl.control.fleet.trust.admissions import fleet_with, write_fleet
from gridctl.home import Home
from gridctl.model.fleet import Node
from gridctl.trust import NotUsable, TokenRefused
from gridctl.trust.applicants import listen_address
from gridctl.trust.list_tokens import match


@pytest.mark.parametrize(
    ("own", "listed", "expected"),
    [
        ("g1", "g1 g10 G1", "g1"),
        ("G1.a.org", "g1 g2", "g1"),
        ("g1", "g1.a.org g2.a.org", "g1.a.org"),
        ("g1 g1.b.org", "g1.a.org g1.b.org", "g1.b.org"),
        ("g1", "g1.a.org g1.b.org", ""),
        ("g1 g1.b.org", "g1.a.org", ""),
        ("g1", "g01 g11", ""),
    ],
)
def test_a_machine_is_one_node_or_none(own: str, listed: str, expected: str) -> None:
    if expected:
        assert match(own.split(), listed.split()) == expected
    else:
        with pytest.raises(TokenRefused, match="--node"):
            match(own.split(), listed.split())


def test_host_and_port_each_come_from_the_first_that_has_one() -> None:
    assert listen_address("", ":0", "a", "b:9") == "a:9"
    assert listen_address(":8", "::1") == listen_address("[::1]:8") == "[::1]:8"
    assert listen_address("a") == "a:7443"
    for wrong in ("", ":8", "::", "0.0.0.0:8", "a b", 'a"', ":-1", "a:65536", "[1]:8", "[:::]:8"):
        with pytest.raises(NotUsable):
            listen_address(wrong)


@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_any_joins_change_only_their_own_entries(tmp_path: Path, newline: str) -> None:
    home, rng = Home.at(tmp_path), random.Random(1)
    text = "# ours\n[[node]]\n  url='https://a:1'\n\"name\"='n0'\n# kept\n[fleet]\nname='lab'"
    home.fleet_file.write_text(text, newline=newline)
    expected = {"n0": ("https://a:1", "")}
    for step in range(100):
        name, gone = (f"n{n}" for n in (rng.sample(range(6), 2) if step else (0, 1)))
        entry = FleetNode(name=name, url=f"https://b:{step}", rack=rng.choice(['r "1"\n', "#", ""]))
        write_fleet(home, fleet_with(home, entry, [gone]))
        expected.pop(gone, None)
        expected[name] = (entry.url, entry.rack or expected.get(name, ("", ""))[1])
        assert {node.name: (node.url, node.rack) for node in load_fleet(home).node} == expected
    assert {"# ours", "# kept"} < set(home.fleet_file.read_text().splitlines())


def test_skew_takes_one_line_for_each_version() -> None:
    def node(at: int, version: str) -> Node:
        status = NodeStatus(node=f"g{at}", url="", serial="", boot_id="", version=version, now_unix_s=0)
        return Node(name=status.node, url="", reachable=at > 0, status=status)

    old, new = version_skew("2", [node(at, version) for at, version in enumerate("211121")])
    assert (old.state, old.text.split()[-1]) == ("warn", "g[1-3,5]")
    assert (new.state, new.text) == ("ok", "gridagent 2 on 1 of 6 nodes, like the controller")
