"""`gridctl fabric` on three real agents with two links. Run it with `run_apart`; argv: scenarios."""

import json
import os
import re
import socket
import sys
import threading
from contextlib import closing, suppress
from typing import Any

import pytest
from textual.widgets import Input

from gridagent.common.journal import read
from gridagent.wire.fabric import Setup, SetupRequest
from gridctl.actions.fabric import change
from gridctl.cli.exits import Exit
from gridctl.errors import Refused
from gridctl.model.plans import Gate
from support.fleets.agents import Agent
from support.fleets.command_line import data, environment, gridctl, without_error
from support.fleets.console_person import Person, sit
from support.fleets.forkserver import run
from support.fleets.links import Links, addresses
from support.fleets.swap_fleet import SwapFleet, wait_for
from support.programs import need

YES = ("--yes", "--reason", "a test")


class Site(SwapFleet):
    def start(self, links: Links) -> None:
        self.links = links
        for number in (1, 2, 3):
            first, second = addresses(number)
            config = f'serial = "SN{number}"\naddresses = ["{second}"]'
            agent = self.agents[f"n{number}"] = Agent(self, f"n{number}", first, config)
            agent.within = links.inside(number)
            agent.start()
        self.write_fleet_file()
        self.home.policy_file.write_text("[slo]\ncross_latency_us = 1e7\n")
        self.client = self.controller()

    def fabric(self, words: str, *more: str, expect: int = 0) -> str:
        done = gridctl(self.root, "fabric", *words.split(), *more, expect=expect)
        return done.stdout + done.stderr

    def check(self, words: str = "", *more: str) -> dict[str, dict[str, Any]]:
        """Return paths by "NODE>PEER/NUMBER", and nodes by name. A loaded machine can degrade any path."""
        done = run(["fabric", "check", *words.split(), *more, "-o", "json"], environment(self.root), "")
        assert without_error(done.stdout), done.stderr
        found = json.loads(done.stdout)
        assert done.returncode == Exit.NOT_VERIFIED * any(p["state"] != "up" for p in found["paths"])
        paths = {"{node}>{peer}/{number}".format_map(path): path for path in found["paths"]}
        return paths | {node["node"]: node for node in found["nodes"]}

    def on_arrival(self, node: int, rule: str) -> None:
        chain = f"chain c {{ type filter hook prerouting priority 0; {rule}; }}"
        self.links.run(node, "nft flush ruleset", f"nft table inet t {{ {chain}; }}")

    def network(self, node: int) -> str:
        shows = (
            "tc qdisc show",
            "ip mptcp endpoint show",
            "ip mptcp limits show",
            "sysctl net.mptcp.enabled",
        )
        return self.links.run(node, *shows)


def probes(site: Site) -> None:
    before = data(site.root, "fabric", "paths")
    assert {row["state"] for row in before["paths"] + before["nodes"]} == {"unknown"}
    site.links.limit(40)
    site.peer(site.agents["n1"], job="j", rank=0, world_size=1)
    found = site.check()
    print(site.fabric("paths"))
    assert {found[name]["state"] for name in site.agents} == {"redundant"}
    assert [found[f"n1>n2/{number}"]["marks"] for number in (1, 2)] == ["kept", "kept"]
    assert 0 < found["n2>n3/2"]["bytes_per_s"] < 6e6, "never more than the link carries"
    assert found["n1>n2/2"]["bytes_per_s"] is None
    assert site.links.received_bytes(1)[1] < 50_000, "a node that trains gets no load"
    site.fabric("check --load", expect=Exit.REFUSED)
    rules = gridctl(site.root, "deploy", "firewall", "j").stdout
    assert all(address in rules for address in addresses(1))


def losses(site: Site) -> None:
    site.links.limit(40)
    site.peer(site.agents["n1"], job="k", rank=0, world_size=1)
    assert site.check("n1 --to n3 --load", *YES)["n1>n3/1"]["bytes_per_s"]
    site.on_arrival(3, "iifname link1 drop")
    found = site.check()
    print(site.fabric("paths"))
    assert [found[key]["state"] for key in ("n2>n3/2", "n3>n1/2", "n3")] == ["down", "down", "single"]
    assert found["n1"]["state"] == "redundant"
    assert found["n2"]["state"] == "redundant"
    site.on_arrival(3, "iifname link1 ip dscp 10 drop")
    assert "no answer in the background lane" in site.check("n2 --to n3")["n2>n3/2"]["why"]
    site.on_arrival(3, "iifname link0 drop")
    found = site.check("n3")
    assert (found["n2>n3/1"]["state"], found["n3"]["state"]) == ("down", "single"), found
    site.on_arrival(3, "drop")
    assert {row["state"] for row in site.check("n3").values()} == {"unknown"}, "it may be switched off"
    site.on_arrival(3, "accept")


def rewritten_marks(site: Site) -> None:
    site.links.limit(40)
    site.on_arrival(1, "iifname link1 ip dscp 36 ip dscp set 0")
    found = site.check("n2 --to n1")
    assert [found[key]["marks"] for key in ("n2>n1/1", "n2>n1/2", "n1>n2/2")] == ["kept", "changed", "kept"]
    assert found["n2>n1/2"]["state"] == "degraded"
    assert found["n2>n1/2"]["why"].endswith("urgent DSCP 36 arrives as 0")


def own_faults(site: Site) -> None:
    site.links.limit(40)
    for node, command, why in (
        (1, "ip link set port1-3 down", "no answer"),
        (3, "ip link set link1 down", "n3 has no route"),
        (3, "ip address flush dev link1", "no device of n3 has"),
    ):
        site.links.run(node, command)
        found = site.check("n[2-3] --to n3")
        assert why in found["n3>n2/2"]["why"], found
        assert (found["n2"]["state"], found["n3"]["state"]) == ("unknown", "single"), found
    assert f"no device has {addresses(3)[1]}" in run(["doctor"], environment(site.root), "").stdout


def congestion(site: Site) -> None:
    site.links.limit(10)
    site.home.policy_file.write_text("")
    with site.links.on(3):
        server = socket.create_server((addresses(3)[1], 0))
    with site.links.on(2):
        sender = socket.create_connection(server.getsockname())
    receiver = server.accept()[0]

    def repeat(call: Any, argument: Any) -> None:
        with suppress(OSError):
            while call(argument):
                pass

    for work in ((sender.send, bytes(1 << 20)), (receiver.recv, 1 << 20)):
        threading.Thread(target=repeat, args=work, daemon=True).start()
    path = site.check("n2 --to n3")["n2>n3/2"]
    print(site.fabric("paths n2 --to n3 -o wide"))
    assert path["state"] == "degraded"
    assert path["congested"] is not False


def planning(site: Site) -> None:
    for number, mbit in ((2, 2), (3, 80)):
        queue = f"root tbf rate {mbit}mbit burst 64kb latency 20ms"
        for link in (0, 1):
            site.links.run(1, f"tc qdisc add dev port{link}-{number} {queue}")
        site.park(f"n{number}")

    site.links.run(1, f"ip address add {addresses(4)[0]}/24 dev link0")
    site.agents["n4"] = Agent(site, "n4", addresses(4)[0], 'serial = "SN4"').start()
    site.write_fleet_file()
    site.train("n4", "n1")
    wait_for("steps", lambda: len(site.steps(0)) > 5 and len(data(site.root, "spares")) == 2)
    site.check("--to n1 --load", *YES)
    shown = gridctl(site.root, "swap", "plan", "n1").stdout
    print(shown)
    assert "MB/s probed" in shown
    moves = data(site.root, "swap", "plan", "n1")["moves"]
    assert {move["target"]["node"] for move in moves} == {"n3"}, "by name it would be n2"


def setup(site: Site) -> None:
    links, apply = site.links, "setup n2 --rate-mbit 100 --apply"
    links.limit(40)
    links.run(2, "tc qdisc del dev link1 root")
    links.sysctl(2, "mptcp/enabled", "0")
    before = site.network(2)
    shown = site.fabric("setup n2 --rate-mbit 100")
    print(shown)
    assert "link0 keeps the queue" in shown
    site.fabric(apply, expect=Exit.REFUSED)
    assert site.network(2) == before
    site.fabric(apply, *YES)
    assert all(text in site.network(2) for text in ("htb 6763: dev link1", "signal dev link1", "enabled = 1"))
    (record,) = (r for r in read(site.home.journal) if r.data.get("what") == "fabric-setup")
    assert "\n".join(record.data["commands"]) in shown
    assert "nothing to change" in site.fabric("setup n2 --only mptcp --apply", *YES)
    _use_lanes_and_undo(site, before)


def lanes(site: Site) -> None:
    """The part of `setup` that needs no MPTCP."""
    site.links.limit(40)
    site.links.run(2, "tc qdisc del dev link1 root")
    before = site.network(2)
    site.fabric("setup n2 --rate-mbit 100 --only queues --apply", *YES)
    _use_lanes_and_undo(site, before)


def _use_lanes_and_undo(site: Site, before: str) -> None:
    site.check("n2 --to n1")
    sent = re.findall(r"6763:1[012] .*\n Sent ([0-9]+)", site.links.run(2, "tc -s class show dev link1"))
    assert [int(count) > 0 for count in sent] == [True] * 3, "each lane's packets find their class"
    site.fabric("undo n2", *YES)
    assert site.network(2) == before


def troubled_setup(site: Site) -> None:
    links, agent, apply = site.links, site.agents["n2"], "setup n2 --rate-mbit 400000 --apply"
    assert "--rate-mbit" in site.fabric("setup n2 --only queues --apply", *YES, expect=Exit.REFUSED)
    gridctl(site.root, "freeze", *YES)
    assert "frozen" in site.fabric(apply, *YES, expect=Exit.REFUSED)
    gridctl(site.root, "thaw", *YES)
    before, programs = site.network(2), site.root / "bin"
    programs.mkdir()
    agent.within = [*agent.within, "env", f"PATH={programs}:{os.environ['PATH']}"]

    def at_last_filters(action: str) -> None:
        case = f'case "$*" in "filter add dev link1"*) {action};; esac'
        (programs / "tc").write_text(f'#!/bin/sh\n{case}\nexec {need("tc")} "$@"\n')
        (programs / "tc").chmod(0o755)

    def restart() -> None:
        agent.end()
        agent.start()
        site.check("n2 --to n1")

    restart()
    at_last_filters("echo no u32 >&2; exit 2")
    assert "no u32. What had been changed is undone" in site.fabric(apply, *YES, expect=Exit.REFUSED)
    assert site.network(2) == before
    at_last_filters("kill -9 $PPID; exit")
    site.fabric(apply, *YES, expect=Exit.UNKNOWN)
    restart()
    assert "interrupted" in site.fabric("setup n2", expect=Exit.REFUSED)
    links.run(2, "tc qdisc replace dev link0 root handle 1: pfifo")
    assert "queue of link0 was changed since" in site.fabric("undo n2", *YES)
    links.run(2, "tc qdisc del dev link0 root handle 1:")
    assert site.network(2) == before
    with pytest.raises(Refused, match="has changed since"):
        change(site.client, "n2", SetupRequest(), Setup(["true"]), Gate(who="ann", reason="r", yes=True))
    assert site.network(2) == before


def console(site: Site) -> None:
    async def act(person: Person, key: str, *texts: str) -> None:
        await person.presses("a", key)
        for answers in ((), texts) if texts else ((),):
            question = await person.question()
            for field, text in zip(question.query(Input), answers, strict=False):
                field.value = text
            await person.pilot.pause()
            await person.presses("shift+tab", "enter")
            await person.sees("the answer is taken", lambda asked=question: person.app.screen is not asked)

    async def play(person: Person) -> None:
        for command in (":arm 10", ":fabric"):
            await person.types(command)
            await person.presses("enter")
        view = person.app.views["fabric"]
        await person.sees("a node", lambda: view.row() and view.row().state == "unknown")
        before = site.network(1)
        await act(person, "s", "n1", "n1")
        await person.sees("the set-up", lambda: "until a reboot" in person.foot())
        assert "signal" in site.network(1)
        await act(person, "u", "n1", "n1")
        await person.sees("its end", lambda: site.network(1) == before and "n1: ran" in person.foot())
        await act(person, "W")
        await person.sees("the result", lambda: view.row().state == "redundant")
        person.app.go("paths")
        await person.sees("a path", lambda: (row := person.app.views["paths"].row()) and row.marks == "kept")

    sit(site, play)


if __name__ == "__main__":
    with Links(near=[1], far=[2, 3]) as two_links, closing(Site()) as made:
        made.start(two_links)
        for scenario in sys.argv[1:]:
            globals()[scenario](made)
        assert "Traceback" not in made.logs(), made.logs()
