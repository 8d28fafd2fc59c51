"""The views of policy and journal, without a controller."""

from msgspec.structs import replace
from textual.pilot import Pilot
from textual.widgets import Input

from gridagent.common.journal import Record
from gridctl.errors import ConfigError
from gridctl.model.display.live import Live
from gridctl.model.policy import Policy, Rollout, XidOverride
from gridctl.model.recovery.rollout import Criterion, RolloutStatus, Swap
from gridctl.tui.views.log import LINES_MAX, LogView, Written, line_of
from gridctl.tui.views.policy import SITE, rows
from support.console.console_world import FULL_UPDATE, HEALTH, HOSTILE, ConsoleHarness, play


def record(seq: int, kind: str = "audit", **data: object) -> Record:
    return Record(seq=seq, t_unix_s=1_000_000.0 + seq, kind=kind, actor="", data=dict(data), prev="", hash="")


def log(world: ConsoleHarness) -> LogView:
    view = world.app.views["log"]
    assert isinstance(view, LogView)
    return view


def test_site_overrides_come_first_and_are_marked() -> None:
    site = Policy(auto=True, xid={79: XidOverride(reason="our racks", severity="critical")})
    first = list(rows(site))[:2]
    assert [(row.rule, row.table) for row in first] == [("auto", SITE), ("xid.79", SITE)]
    assert first[0].meaning == "yes (default: no)"
    assert "our racks]" in first[1].meaning
    plain = list(rows(Policy()))
    assert not [row for row in plain if row.table == SITE]
    assert {"caps.node_day", "slo.pause_ms", "xid.79", "xid.48"} <= {row.rule for row in plain}
    keys = [f"{row.table} {row.rule} {row.kind}" for row in plain]
    assert len(keys) == len(set(keys))


def test_the_policy_can_be_filtered_and_a_broken_file_is_reported() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("7", "slash")
        world.app.query_one("#line", Input).value = "/kind=setting & rule~=caps"
        await pilot.press("enter")
        await world.until(pilot, lambda: "7 of " in world.text("foot"))
        assert "caps.node_day" in world.lines_of("policy")
        await pilot.press("enter")
        assert "caps.node_day: 1" in world.text("foot")

        def broken() -> Policy:
            raise ConfigError("policy.toml: caps is no table")

        object.__setattr__(world.app.preferences, "policy", broken)
        await pilot.press("1", "7")
        await world.until(pilot, lambda: "caps is no table" in world.text("foot"))
        assert "caps.node_day" in world.lines_of("policy"), "the previous policy stays visible"

    play(world, test)


def test_the_rollout_shows_live_above_its_settings() -> None:
    world = ConsoleHarness(FULL_UPDATE)
    object.__setattr__(
        world.app.preferences, "policy", lambda: Policy(auto=True, rollout=Rollout(stage="all"))
    )
    losses = Criterion(name="bad_losses", count=1, allowed=0, evidence=[HOSTILE])
    swaps = [Swap(run="r1", job="llm", node="n1")]

    def send(state: str) -> None:
        status = RolloutStatus(state=state, stage="all", criteria=[losses], swaps=swaps)
        world.lines.put(Live(t_unix_s=FULL_UPDATE.t_unix_s, health=replace(HEALTH, rollout=status)))

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("7")
        await world.until(pilot, lambda: "rollout.stage" in world.lines_of("policy"))
        send("disarmed")
        await world.until(pilot, lambda: "AUTO DISARMED" in world.text("top"))
        for text in ("stage all", "disarmed", "1 of 1 swap, 0 allowed", "rollout.stage"):
            assert text in world.lines_of("policy")
        send("armed")
        await world.until(pilot, lambda: "DISARMED" not in world.text("top"))
        assert "disarmed" not in world.lines_of("policy")

    play(world, test, (160, 30))


def test_problems_of_the_configuration_show_at_the_start_and_above_the_policy() -> None:
    world = ConsoleHarness(FULL_UPDATE)
    object.__setattr__(world.app.preferences, "problems", lambda: ["/etc/gridctl/fleet.toml, line 3: a slip"])

    async def test(pilot: Pilot[None]) -> None:
        await world.until(pilot, lambda: "1 problem (see :policy)" in world.text("foot"))
        await pilot.press("7")
        await world.until(pilot, lambda: "problem 1" in world.lines_of("policy"))
        await pilot.press("enter")
        assert "problem 1: fleet.toml, line 3: a slip" in world.text("foot")

    play(world, test)


def test_the_log_follows_new_records_and_reports_gaps() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("8")
        await world.until(pilot, lambda: "records may be missing from here" in world.lines_of("log"))
        log(world).on_written(Written([record(1, what="freeze", scope="fleet", who="ann", reason="stop")]))
        log(world).on_written(Written([record(5, what="thaw", scope="fleet", who="ann", reason="go on")]))
        await pilot.pause()
        shown = world.lines_of("log")
        assert "ann freeze fleet: stop" in shown
        assert "3 records not shown" in shown
        assert log(world).table.cursor == log(world).table.order[-1]
        await pilot.press("k")
        at = log(world).table.cursor
        log(world).on_written(Written([record(6, what="freeze", who="bob")]))
        assert log(world).table.cursor == at, "the log stops following once the user scrolls up"
        log(world).on_written(Written([record(n) for n in range(7, 7 + LINES_MAX)]))
        assert len(log(world).table.order) == LINES_MAX

    play(world, test)


def test_a_paused_log_stands_still_and_then_catches_up() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("8")
        await world.until(pilot, lambda: "may be missing" in world.lines_of("log"))
        await pilot.press("p")
        before = world.lines_of("log")
        log(world).on_written(Written([record(1, what="freeze", who="ann")]))
        assert world.lines_of("log") == before
        assert "paused, 1 new" in world.text("foot")
        await pilot.press("p")
        assert "ann freeze" in world.lines_of("log")

    play(world, test)


def test_a_setting_shows_its_value_at_80_columns() -> None:
    world = ConsoleHarness(FULL_UPDATE)
    object.__setattr__(world.app.preferences, "policy", lambda: Policy(auto=True))

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("7")
        await world.until(pilot, lambda: "yes (default: no)" in world.lines_of("policy"))

    play(world, test, (80, 24))


def test_records_of_any_kind_and_version_can_be_shown() -> None:
    odd = {"what": 7, "state": None, "type": "choice", "plan": 3, "why": HOSTILE, "reason": HOSTILE}
    for kind in (*"finding decision plan gate run step incident notice lease note".split(), HOSTILE):
        for data in ({}, odd):
            line = line_of(record(1, kind, **data), 0)
            assert line.text
            assert len(line.text) <= 1_000


def test_untrusted_records_are_escaped() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("8")
        log(world).on_written(Written([record(1, HOSTILE, node=HOSTILE, incident=HOSTILE, reason=HOSTILE)]))
        await pilot.pause()
        assert not {"\x1b", "\u202e", "\x07"} & set(world.lines_of("log"))

    play(world, test)
