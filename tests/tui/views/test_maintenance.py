"""The maintenance views on plans from the real planner; end to end: real/tui/test_maintenance.py."""

import dataclasses
import random
from typing import Any

import pytest
from msgspec.structs import replace
from textual.pilot import Pilot

from gridctl.errors import NoResponse
from gridctl.model.display.live import FleetPicture
from gridctl.model.maintenance import (
    ACTIVE,
    OUT,
    Maintenance,
    MaintenanceEntry,
    MaintenanceRequest,
    MaintenanceSwap,
    Terms,
)
from gridctl.model.policy import Policy
from gridctl.runbook.maintenance import FleetView, plan
from gridctl.tui.app import known_keys
from gridctl.tui.views.maintenance import form, schedule, wording
from support.console.asked_world import FakeClient, FakeClientHarness, painted
from support.console.console_world import FULL_UPDATE, HOSTILE, T0, play
from support.samples.runbook_world import fleet

PICTURE = FleetPicture().updated(FULL_UPDATE)
TERMS = Terms(nodes="n[1-3]", window="now+4h", work="repair", checkpoint_age_s=0)


def planned(terms: Terms = TERMS) -> Maintenance:
    return plan("m-1", terms, FleetView(T0, fleet(), Policy()), [])


def through(entry: MaintenanceEntry, *phases: str, every_s: float = 60) -> MaintenanceEntry:
    entered = [(phase, T0 + at * every_s) for at, phase in enumerate(phases)]
    return replace(entry, entered=entered, phase=phases[-1], at_unix_s=entered[-1][1]) if phases else entry


class Planning(FakeClient):
    def request(self, route: Any, request: MaintenanceRequest, verb: str = "") -> Any:
        path = route.target(verb=verb).removeprefix("/v1/")
        if request.terms.window:
            self.known[path] = planned(request.terms)
        return self._answer(path)


def test_any_maintenance_fills_its_cells_in_order_and_has_a_next_key() -> None:
    chance, keys, made = random.Random(1), known_keys(), planned()
    for _ in range(300):
        phases = [*OUT[:-1], chance.choice(["renewed", "left", "quarantined"])]
        entries = [
            through(v, *phases[: chance.randrange(7)], every_s=10 ** chance.uniform(-2, 6))
            for v in made.entries
        ]
        found = replace(made, entries=entries, state=chance.choice(["planned", *ACTIVE, "done", "ended"]))
        now_unix_s, width = T0 + 10 ** chance.uniform(-2, 7), chance.randrange(200)
        lanes = schedule.lanes(found, now_unix_s)
        axis = schedule.axis(found, lanes)
        assert len(axis.ruler(width, "|")) == width
        for lane in lanes:
            runs = axis.runs(lane.spans, width)
            assert sum(cells for _, cells in runs) == width
            drawn = tuple(span for span, _ in runs if span)
            assert drawn == (lane.spans if width > 120 else lane.spans[: len(drawn)])
            assert all(span.start_unix_s >= now_unix_s - 1e-3 for span in lane.spans if span.forecast)
        assert set() < wording.advice(found, now_unix_s).keys.keys() <= keys.keys()


def test_slow_work_pushes_the_others_out_of_the_window() -> None:
    first, *rest = planned().entries
    found = replace(planned(), state="running", entries=[through(first, *OUT[:3]), *rest])
    lanes = schedule.lanes(found, T0 + 200 * 60)
    assert [lane.status for lane in lanes] == ["YOUR TURN", "waiting", "may not fit"]
    assert [(lane.spans[0].start_unix_s - T0) / 60 for lane in lanes] == [0, 210, 235]


def test_neither_a_failed_step_nor_an_unverified_swap_looks_good() -> None:
    swap = MaintenanceSwap(run="r-1", job="lm", targets=["n4"], state="done", identity="unverified")
    entry = replace(through(planned().entries[0], *OUT[:4], "quarantined"), swaps=[swap])
    (lane,) = schedule.lanes(replace(planned(), state="paused", entries=[entry]), T0 + 600)
    assert [line.plain for line in wording.details(lane, ascii_only=True)] == [
        "+ swap 60 s > + drain 60 s > + work 60 s > test STOPPED > return",
        "swap of lm to n4: bit-identity unverified (r-1)",
    ]


def test_terms_survive_the_form() -> None:
    chance = random.Random(2)
    for _ in range(100):
        time_s = chance.randrange(1000) * chance.choice([0, 0.25, 1, 60, 3600])
        terms = replace(TERMS, soak_s=time_s, per_rack=chance.randint(1, 99), deferred=chance.random() < 0.5)
        assert form.read(form.texts_of(terms), PICTURE) == (terms, {})


@pytest.mark.parametrize(("text", "nodes"), [("n1, n3", "n[1,3]"), ("/rack=r1", "n[1-2]"), ("/", "n[1-3]")])
def test_nodes_are_a_hostlist_or_a_filter(text: str, nodes: str) -> None:
    assert form.read(form.texts_of(TERMS) | {"nodes": text}, PICTURE)[0].nodes == nodes


@pytest.mark.parametrize(
    ("field", "text"),
    [
        *(("nodes", text) for text in ("n9", "n[1-", "n[1-99999999999]", "/rack=r9", "/risk>")),
        *(("window", text) for text in ("", "soon", "1970-01-01 02:00-03:00 UTC")),
        *(("per_rack", text) for text in ("0", "-1", "²", "9" * 30)),
        *(("soak_s", text) for text in ("5", "99w", "nan")),
        ("work", "evict"),
    ],
)
def test_an_invalid_field_is_named(field: str, text: str) -> None:
    assert list(form.read(form.texts_of(TERMS) | {field: text}, PICTURE)[1]) == [field]


def test_a_console_that_may_not_act_only_previews() -> None:
    world = FakeClientHarness(FULL_UPDATE)
    world.answers = Planning()
    world.app.preferences = dataclasses.replace(
        world.app.preferences, why_not=lambda: "--read-only", keys={"window.replan": "z"}
    )

    async def test(pilot: Pilot[None]) -> None:
        world.app.go("planner", "n1")
        await pilot.press("?")
        assert world.app.current_view.name == "help"
        await pilot.press("escape", "end", "x", "backspace", "enter")
        await world.until(pilot, lambda: "cannot be applied: --read-only" in painted(world))
        assert "z change the plan" in painted(world)
        await pilot.press("c", "z")
        await world.until(pilot, lambda: "Chosen: 1 of 3" in painted(world))
        assert [path for path in world.answers.asked if "maintain" in path] == ["maintain/preview"]

    play(world, test, (80, 24))


def test_fleet_text_stays_text_and_an_old_answer_gives_no_advice() -> None:
    world = FakeClientHarness(FULL_UPDATE)
    world.answers = Planning()
    entry = replace(planned().entries[0], why=HOSTILE, jobs=[HOSTILE], blocked=True, at_unix_s=0)
    world.answers.known["maintain/show"] = replace(planned(), entries=[entry])

    async def test(pilot: Pilot[None]) -> None:
        world.app.go("window", "m-1")
        await world.until(pilot, lambda: "c confirm anyway" in painted(world))
        assert "[red]x" in painted(world)
        assert "\x1b" not in painted(world)
        world.answers.known["maintain/show"] = NoResponse("gone")
        world.lines.put(FULL_UPDATE)
        await world.until(pilot, lambda: "state is unknown: gone" in painted(world))
        assert "confirm" not in painted(world)

    play(world, test, (80, 24))
