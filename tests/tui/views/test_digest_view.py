"""The view of the digest."""

import pytest
from textual.pilot import Pilot

from gridctl.errors import NoResponse
from gridctl.model.display.digest import Digest, FaultRecord
from support.console.asked_world import FakeClientHarness
from support.console.console_world import FULL_UPDATE, HOSTILE, play


@pytest.mark.costly
def test_it_shows_a_jobs_faults_as_text() -> None:
    world = FakeClientHarness(FULL_UPDATE)
    fault = FaultRecord(t_unix_s=1e9, incident="i-1", job="llm", node="n2", what=HOSTILE[:60], rung="restart")
    found = Digest(since_unix_s=1e9, until_unix_s=1e9, summary="1 fault in 1 job", faults=[fault])
    world.answers.known["/v1/digest?last_s=43200&job=llm"] = found

    world.answers.known["/v1/digest?last_s=43200&job="] = NoResponse("no controller")

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("colon", *"digest", "enter")
        await world.until(pilot, lambda: "Not up to date" in world.page("digest"))
        await pilot.press("colon", *"digest", "space", *"llm", "enter")
        await world.until(pilot, lambda: "1 fault in 1 job" in world.page("digest"))
        assert "llm  restart  unknown" in world.page("digest")
        assert "\x1b" not in world.page("digest")

    play(world, test)
