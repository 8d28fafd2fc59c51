"""The incident page: its content, when it queries the controller, and what it shows without a response."""

import time

import pytest
from msgspec.structs import replace
from textual.pilot import Pilot

from gridctl.errors import Refused
from gridctl.model.display.live import FleetPicture, IncidentRow, Live
from gridctl.model.runs import Incident, Run, StepRun, TimelineEntry
from gridctl.tui.views.detail import Page
from gridctl.tui.views.incident import TIMELINE_MAX, incident_lines
from gridctl.tui.widgets.text import short
from support.console.asked_world import NO_RESPONSE, FakeClientHarness
from support.console.console_world import (
    FINDING,
    FULL_UPDATE,
    HEALTH,
    HOSTILE,
    INCIDENT,
    NODES,
    T0,
    play,
)
from support.marks import first_tuple_in_ci

RUN = Run(id="r-1", plan="p-1", incident="i-1", node="n2", job="llm", who="ann", state="held", text="stuck",
          steps=[StepRun(name="cut", text="", state="failed", error="no answer")])  # fmt: skip
ROW = IncidentRow(id="i-1", state="open", kind="ecc", node="n2", job="llm", title="ecc on n2")
QUERY_PATH = "incident/i-1"


def opened(**known: object) -> FakeClientHarness:
    world = FakeClientHarness(FULL_UPDATE, Live(t_unix_s=T0, runs=[RUN], incidents=[ROW]))
    world.answers.known[QUERY_PATH] = known.get("incident", INCIDENT)
    return world


def test_all_sections_are_shown_in_order() -> None:
    text = "\n".join(incident_lines(INCIDENT, FleetPicture(t_unix_s=T0, runs=[RUN])))
    expected = (
        "state:       OPEN", "severity:    FATAL", "acked by:    ann", "assigned to: bob", "90 s ago",
        "Assessment", "decided: swap_now, by xid.48", "swap_now (wanted: evacuate_device)",
        "a close call", "  watch              3.1 GPU-h, $7.75", "REFUSED: no spare for one GPU",
        "> swap_now           45 GPU-s",
        "Findings", "gpu:1: ecc: FATAL, decisive, reported 2 times", "| NVRM: Xid (PCI:0000:9b:00): 48",
        "Plans and runs", "plan p-1", "run r-1: HELD, by ann", "failed   cut no answer", "run r-0",
        "Evidence", "COLLECTED  n2", "/e/n2.tar.gz", f"4096 bytes, sha256 {'c' * 64}",
        "Notes and links", "link by bob", "https://tickets/1", "note by ann", "      was loud",
        "Timeline", "-- 1970-01-12 UTC --", "moment 0", "moment 1", "moment 2",
    )  # fmt: skip
    at = 0
    for words in expected:
        at = text.find(words, at)
        assert at >= 0, (words, text)


def test_times_are_shown_in_utc_and_local_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TZ", "XYZ-05:30")
    time.tzset()
    try:
        text = "\n".join(incident_lines(INCIDENT, FleetPicture(t_unix_s=T0)))
    finally:
        monkeypatch.undo()
        time.tzset()
    assert "13:46:40Z (19:16:40 +0530)  finding" in text
    assert "1970-01-12 13:45:10 UTC (19:15:10 +0530)" in text


def test_missing_parts_are_stated() -> None:
    bare = Incident(id="i-2", kind="manual", state="open", title="t", node="n2", opened_unix_s=float("inf"))
    text = "\n".join(incident_lines(bare, FleetPicture()))
    for words in (
        "acked by:    nobody",
        "no decision or assessment yet",
        "opened manually",
        "gridctl collect i-2",
    ):
        assert words in text
    due = Incident(
        **{**{name: getattr(bare, name) for name in bare.__struct_fields__}, "findings": [FINDING]}
    )
    text = "\n".join(incident_lines(due, FleetPicture()))
    assert "discards the GPU's error counters" in text


def test_unreadable_entries_are_counted_and_long_text_is_truncated() -> None:
    moments = [TimelineEntry(t_unix_s=T0, kind=HOSTILE, what=HOSTILE) for _ in range(TIMELINE_MAX + 5)]
    worst = Incident(
        id=HOSTILE, kind=HOSTILE, state=HOSTILE, title=HOSTILE, node=HOSTILE, job=HOSTILE, acked_by=HOSTILE,
        findings=[{"why": 7}, {"kind": HOSTILE, "device": HOSTILE, "severity": HOSTILE, "why": [HOSTILE],
                   "raw": [HOSTILE], "rule": HOSTILE, "type": HOSTILE}],
        choice={"action": 7}, decision={"decision": HOSTILE, "rules": 7, "why": [HOSTILE]},
        plans=[HOSTILE], runs=[HOSTILE], evidence=[{"state": HOSTILE, "node": HOSTILE, "text": HOSTILE}],
        notes=[{"reason": HOSTILE, "t_unix_s": "x"}], links=[{"value": HOSTILE}], timeline=moments,
    )  # fmt: skip
    lines = incident_lines(worst, FleetPicture(t_unix_s=T0))
    assert not {"\x1b", "\u202e", "\x07"} & set("".join(lines))
    assert max(map(len, lines)) < 2500
    assert "cannot read the assessment" in "\n".join(lines)
    assert "1 more cannot be read" in "\n".join(lines)
    assert "  5 older events not shown" in "\n".join(lines)


@pytest.mark.costly
@pytest.mark.parametrize("size", first_tuple_in_ci((80, 24), (40, 10), (300, 100)))
def test_from_the_list_to_the_incident_through_its_sections_and_on_to_its_node(size: tuple[int, int]) -> None:
    world = opened()

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("4", "enter")
        assert "gridctl incident show i-1" in world.text("foot") or size[1] < 30
        await world.until(pilot, lambda: "moment 2" in world.page("incident"))
        page = world.app.views["incident"].query_one(Page)
        tops = [page.scroll_y]
        for _ in range(6):
            await pilot.press("right_curly_bracket")
            tops.append(page.scroll_y)
        assert tops == sorted(tops)
        assert (tops[-1] == page.max_scroll_y > 0) or size[1] == 100
        for _ in range(6):
            await pilot.press("left_curly_bracket")
        assert page.scroll_y == 0
        await pilot.press("o", "1")
        assert world.app.current_view.name == "node"
        await pilot.press("o", "1")
        assert world.app.current_view.name == "incident"
        await pilot.press("o", "2")
        assert world.app.current_view.name == "job"
        await pilot.press("escape", "o", "escape", "escape")
        assert world.app.current_view.name == "node"

    play(world, test, size)


def test_the_incident_is_queried_only_when_its_row_changes() -> None:
    world = opened()

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("4", "enter")
        await world.until(pilot, lambda: "moment 2" in world.page("incident"))
        for second in range(1, 5):
            world.lines.put(Live(t_unix_s=T0 + second, health=HEALTH, nodes=NODES))
            await world.until(pilot, lambda second=second: world.app.picture.t_unix_s == T0 + second)
        assert world.answers.asked.count(QUERY_PATH) == 1
        world.answers.known[QUERY_PATH] = Refused("unknown-incident", "there is no incident i-1")
        world.lines.put(Live(t_unix_s=T0 + 5, incidents=[replace(ROW, state="closed")]))
        await world.until(pilot, lambda: "STALE: there is no incident i-1" in world.page("incident"))
        assert "moment 2" in world.page("incident"), "the last answer stays"
        assert world.app.current_view.has_class("old")
        assert world.answers.asked.count(QUERY_PATH) == 2
        world.answers.known[QUERY_PATH] = INCIDENT
        world.lines.put(Live(t_unix_s=T0 + 20))
        await world.until(pilot, lambda: "STALE" not in world.page("incident"))
        assert not world.app.current_view.has_class("old")

    play(world, test)


def test_without_a_controller_the_last_response_stays_and_shows_its_age() -> None:
    world = opened()

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("4", "enter")
        await world.until(pilot, lambda: "moment 2" in world.page("incident"))
        world.lines.put(None)
        await world.until(pilot, lambda: "STALE: no controller answers" in world.page("incident"))
        assert "last updated at 13:46:40Z" in world.page("incident")
        assert "moment 2" in world.page("incident")
        world.lines.put(Live(t_unix_s=T0 + 9, whole=True, health=HEALTH, nodes=NODES))
        await world.until(pilot, lambda: "STALE" not in world.page("incident"))
        await world.until(pilot, lambda: world.answers.asked.count(QUERY_PATH) == 2)

    play(world, test)


def test_the_list_row_is_shown_while_the_controller_does_not_respond() -> None:
    world = opened(incident=NO_RESPONSE)

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("4", "enter")
        await world.until(pilot, lambda: "no data from the controller" in world.page("incident"))
        assert "ecc on n2" in world.page("incident")

    play(world, test)


def test_a_very_long_name_does_not_break_the_layout() -> None:
    world = FakeClientHarness(FULL_UPDATE, Live(t_unix_s=T0, incidents=[
        IncidentRow(id=HOSTILE, state="open", kind="ecc", node=HOSTILE, title=HOSTILE)]))  # fmt: skip

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("4", "enter", "o", "escape")
        assert short(HOSTILE, 20)[:10] in world.page("incident")
        top, foot = (world.app.query_one(f"#{name}").region for name in ("top", "foot"))
        assert (top.height, foot.height) == (1, 1)

    play(world, test, (80, 24))
