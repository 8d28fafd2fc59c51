"""The view of a rank's output."""

from msgspec.structs import replace
from textual.pilot import Pilot

from gridctl.model.display.logs import LogLine, Logs
from support.console.asked_world import FakeClientHarness
from support.console.console_world import FULL_UPDATE, play


def test_one_key_opens_it_and_it_follows_filters_and_changes_rank(monkeypatch) -> None:
    nodes = [replace(node, ranks=["llm/5"]) for node in FULL_UPDATE.nodes]
    world, printed = FakeClientHarness(replace(FULL_UPDATE, nodes=nodes)), ["[red]first[/red]"]

    def fetch(client, job, query):
        read = query.cursor["n1"]["a"] if query.cursor else 0
        texts = printed[read:]
        lines = [LogLine(t_unix_s=1.0, node="n1", kind="output", text=f"{query.rank} {t}") for t in texts]
        return Logs(lines=lines, cursor={"n1": {"a": read + len(texts)}}, world_size=2, is_running=True)

    def screen() -> str:
        return "\n".join(strip.text for strip in world.app.screen._compositor.render_strips())

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("3", "L")
        await world.until(pilot, lambda: "0 [red]first[/red]" in screen())
        printed.append("second")
        await world.until(pilot, lambda: "0 second" in screen())
        assert (world.app.current_view.row().text, screen().count("first")) == ("0 second", 1)
        await pilot.press("r")
        await world.until(pilot, lambda: "1 second" in screen() and "0 second" not in screen())
        await pilot.press("slash", *"first", "enter")
        await world.until(pilot, lambda: "second" not in screen() and "1 [red]first" in screen())
        await pilot.press("2", "L")
        await world.until(
            pilot, lambda: world.app.current_view.cli_command() == "gridctl logs llm --rank 5 -f"
        )

    monkeypatch.setattr("gridctl.tui.views.output.fetch_logs", fetch)
    play(world, test, (80, 24))
