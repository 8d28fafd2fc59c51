"""Agents connect to each other before a handover needs a channel."""

import signal

import pytest

from support.fleets.agents import Fleet, Refused, connections, meeting, wait_for, world

__all__ = ["world"]


@pytest.mark.quick
def test_introduced_agents_reuse_their_connection_for_channel_setup(world: Fleet) -> None:
    first, second, source, coordinator, request = meeting(world)
    urls = {"n2": second.url, "n3": second.url, "n4": "https://127.0.0.1:1", "n5": "http://[", "n6": ""}
    for who in ("viewer", "n2"):
        with pytest.raises(Refused, match="requires role operator"):
            first.client(who).post("/v1/introduce", {"urls": urls})
    assert first.client().post("/v1/introduce", {"urls": urls}) == ["n2"]
    wait_for("the connection to the wrong node is closed", lambda: len(connections(first, second)) == 1)
    kept = connections(first, second)
    source.send("ask", id=1, kind="meet", args={**request, "url": second.url})
    assert source.event("answer")["ok"]
    assert first.client().post("/v1/introduce", {"urls": {"n2": second.url}}) == ["n2"]
    assert connections(first, second) == kept
    second.end(signal.SIGKILL)
    second.start()
    wait_for("the coordinator is back", lambda: world.known(second, coordinator.session))
    source.send("ask", id=2, kind="meet", args={**request, "url": second.url})
    assert source.event("answer")["ok"]
