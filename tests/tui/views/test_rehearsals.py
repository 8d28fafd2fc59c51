"""The view of rehearsals."""

from textual.pilot import Pilot

from gridctl.model.recovery.rehearsals import Combination, Rehearsal, TrialResult
from support.console.asked_world import FakeClientHarness
from support.console.console_world import FULL_UPDATE, HOSTILE, play

FAILED = Rehearsal(
    id="rehearsal-0123abcd",
    state="failed",
    nodes=["n1", "n2", "n3"],
    ranks_per_node=8,
    steps=50,
    deadline_s=60,
    combinations=[Combination("H100", "570.1", "2.13.0")],
    trials=[TrialResult(name="swap", state="done", digests="different", pause_s=0.2, text=HOSTILE[:40])],
)


def test_it_follows_the_controller_and_says_when_it_cannot() -> None:
    world = FakeClientHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("colon", *"rehearsals", "enter")
        await world.until(pilot, lambda: "Not up to date" in world.page("rehearsals"))
        for answer, text in (([], "No rehearsal yet"), ([FAILED], "rehearsal-0123abcd  failed")):
            world.answers.known["rehearsals"] = answer
            world.lines.put(FULL_UPDATE)
            await world.until(pilot, lambda text=text: text in world.page("rehearsals"))
        page = world.page("rehearsals")
        assert "H100, driver 570.1, torch 2.13.0, NCCL unknown" in page
        assert "losses unknown, digests different, pause 200 ms, [/dev/nvidia0] [red]x" in page
        assert "\x1b" not in page

    play(world, test)
