"""One fault on three real agents: what `gridctl incidents` lists."""

from gridctl.model.runs import Incident
from support.fleets.command_line import data, gridctl
from support.fleets.swap_fleet import swap_fleet, wait_for

LINE = "kernel: [ 1000.000001] NVRM: Xid (PCI:0000:8a:00): 63, pid=1, name=x, Row remapping event\n"


def test_three_nodes_are_listed_as_one_incident() -> None:
    with swap_fleet() as fleet:
        log = fleet.root / "kern.log"
        log.touch()
        fleet.nodes("n1", "n2", "n3", config=f'sources = ["log:{log}?as=kmsg"]')
        fleet.controller()
        wait_for("the nodes are followed", lambda: data(fleet.root, "fleet")["followed"])
        log.write_text(f"Dec  1 01:31:00 node {LINE}")
        wait_for(
            "they are grouped",
            lambda: any(i.nodes[2:] for i in fleet.clients[-1].view("incidents", Incident)),
        )
        (cause,) = data(fleet.root, "incidents")
        assert (cause["title"], cause["nodes"]) == (
            "bad memory awaiting a reset on 3 nodes of rack r1",
            ["n1", "n2", "n3"],
        )
        assert len(data(fleet.root, "incidents", "--members")) == 4
        (member,) = data(fleet.root, "incidents", "--where", "node=n2")
        assert member["part_of"] == cause["id"]
        assert member["id"] in gridctl(fleet.root, "incident", "show", cause["id"]).stdout
