"""A node's set-up that an earlier agent stored in fabric.json can still be undone."""

import json
from pathlib import Path

from gridagent.common.home import AgentConfig
from gridagent.node.fabric import setup
from gridagent.node.fabric.changes import Host
from gridagent.wire.fabric import SetupRequest

STORED = Path(__file__).parent / "8353acba/fabric.json"


def test_what_still_holds_is_undone_until_a_reboot(monkeypatch):
    queues = {"queue of eth0": "htb 6763:", "queue of eth1": "tbf 1:"}
    host = Host(settings={**queues, "add_addr_accepted": "1", "endpoint 1": "10.91.0.1"})
    monkeypatch.setattr(setup, "read_host", lambda *_: host)
    (boot,), config = json.loads(STORED.read_text()), AgentConfig(node="n1", listen="127.0.0.1:0")
    undone, changes = setup.HostSetup(STORED, config, boot).plan(SetupRequest(undo=True))
    assert undone.commands == [
        "ip mptcp endpoint delete id 1",
        "ip mptcp limits set add_addr_accepted 0",
        "tc qdisc del dev eth0 root handle 6763:",
    ]
    assert all(change.finished for change in changes)
    assert not setup.HostSetup(STORED, config, "a later boot").plan(SetupRequest(undo=True))[0].commands
