"""The node page: recent GPU metrics, the reasons for its verdict, and stale data."""

import msgspec
import pytest
from msgspec.structs import replace
from textual.pilot import Pilot

from gridagent.wire import DeviceReadings, DeviceReport, GpuProcess, XidCount
from gridctl.assess.decide import Choice
from gridctl.assess.forecast import Forecast, Hazard, NodeHistory
from gridctl.assess.outlook import NodeRisk
from gridctl.assess.risk import Index, RiskPart
from gridctl.errors import Refused
from gridctl.model.display.live import IncidentRow, Live, NodeRow
from gridctl.model.health.devices import NodeDevices
from gridctl.tui.views.decision import ReportedFinding
from support.console.asked_world import FakeClientHarness, painted
from support.console.console_world import CHOICE, FINDING, HEALTH, HOSTILE, INCIDENT, NODES, T0, play
from support.marks import first_tuple_in_ci

ROW = replace(NODES[1], power_w=[600, None], util_pct=[99, 0])
FORECAST = Forecast(p_1h=0.1, p_6h=0.2, p_24h=0.91, p_24h_range=(0.5, 0.99), base_24h=0.01, remaining_h=2.0,
                    basis="its own record", classes=[], hazard=Hazard(tail=0.1))  # fmt: skip
RISK = NodeRisk(
    node="n2", verdict="faulty", forecast=FORECAST, history=NodeHistory(), faults_30d=2,
    choice=msgspec.convert(CHOICE, Choice),
    indices=[Index(device="node", index=97, parts=[
        RiskPart(device="gpu:1", weight=0.95, what="ecc (fatal, decisive)", rule="xid.48")])],
)  # fmt: skip
FOUND = [
    msgspec.convert(FINDING, ReportedFinding),
    ReportedFinding(
        device="ib:mlx5_0", kind="link_flap", severity="warning", why=["went down 3 times"], rule="port.flap"
    ),
]
GPU = DeviceReadings(
    about={"model": HOSTILE},
    values={"temp_c": 90, "mem_used_mib": 40960, "mem_total_mib": 81920, "throttle": 0x20},
    past={"temp_c": [30 + at / 2 for at in range(120)]},
    processes=[GpuProcess(pid=4711, name="[red]\x1b", role="llm/1")],
)
XID = XidCount(device="gpu:1", xid=48, count=2, first_unix_s=T0, last_unix_s=T0, lines=[HOSTILE])
DEVICES = NodeDevices(node="n2", gpus=2, report=DeviceReport(every_s=5, devices={"gpu:1": GPU}, xids=[XID]))
WHOLE = Live(
    t_unix_s=T0, whole=True, health=HEALTH, nodes=[NODES[0], ROW, NODES[2]],
    incidents=[
        IncidentRow(id="i-1", state="open", kind="ecc", node="n2", title="ecc on n2", severity="fatal"),
        IncidentRow(id="i-0", state="closed", kind="heat", node="n2", title="too hot", opened_unix_s=T0 - 99),
        IncidentRow(id="i-9", state="closed", kind="heat", node="n1", title="another node"),
    ],
)  # fmt: skip


def asked(whole: Live = WHOLE) -> FakeClientHarness:
    world = FakeClientHarness(whole)
    world.answers.known |= {
        "incident/i-1": INCIDENT,
        "risk/n2": RISK,
        "findings/n2": FOUND,
        "devices/n2": DEVICES,
    }
    return world


@pytest.mark.parametrize("size", first_tuple_in_ci((80, 24), (40, 10), (300, 100)))
def test_the_page_explains_the_verdict(size: tuple[int, int]) -> None:
    world = asked()

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("2", "j", "enter")
        await world.until(pilot, lambda: "link_flap" in world.page("node"))
        await world.until(pilot, lambda: "4711" in world.page("node"))
        text = world.page("node")
        for words in (
            "verdict:  faulty", "f fatal", "90 °C", "GPUs, last 10 min",
            "| NVRM: Xid (PCI:0000:9b:00): 48", "ib:mlx5_0: link_flap: WARNING", "went down 3 times",
            "node: 97 of 100", "weight 95%: ecc (fatal, decisive) (xid.48)", "base rate 0.01",
            "REFUSED: no spare for one GPU", "i-1: ecc on n2", "acknowledged by: ann", "sha256",
            "i-0  closed", "too hot",
        ):  # fmt: skip
            assert words in text, (words, text)
        assert "another node" not in text
        assert text.index("NVRM") < text.index("Ports, and") < text.index("link_flap")
        assert size[0] < 300 or "30 to 90 °C" in text, "the past is there at once"
        top, foot = (world.app.query_one(f"#{name}").region for name in ("top", "foot"))
        assert (top.height, foot.height) == (1, 1 + (size[1] >= 30))

    play(world, test, size)


def test_ascii_mode() -> None:
    world = asked()
    world.app.views["node"].ascii = True

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("2", "j", "enter")
        await world.until(pilot, lambda: "link_flap" in world.page("node"))
        assert world.page("node").replace("°", "").isascii()

    play(world, test)


def test_a_node_that_does_not_answer_is_marked_and_dimmed() -> None:
    silent = replace(ROW, state="unreachable", verdict="blind", silent_since_unix_s=T0 - 60)
    world = asked(replace(WHOLE, nodes=[silent]))

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("2", "enter")
        await world.until(pilot, lambda: "link_flap" in world.page("node"))
        assert "STALE: node unreachable for 60 s" in world.page("node")
        assert "STALE, no data, for 60 s" in world.page("node")
        assert world.app.current_view.has_class("old")
        world.lines.put(Live(t_unix_s=T0 + 1, nodes=[replace(ROW, stale_since_unix_s=T0 - 100)]))
        await world.until(pilot, lambda: "samples:  none, for 101 s" in world.page("node"))
        assert "STALE, no data, for 101 s" in world.page("node")
        assert not world.app.current_view.has_class("old")

    play(world, test)


@pytest.mark.costly
def test_the_node_is_queried_on_a_new_finding_and_every_30_s() -> None:
    world = asked()
    each = ["incident/i-1", "findings/n2", "risk/n2"]

    def assessed() -> list[str]:
        return [path for path in world.answers.asked if path != "devices/n2"]

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("2", "j", "enter")
        await world.until(pilot, lambda: "link_flap" in world.page("node"))
        for second in range(1, 9):
            world.lines.put(Live(t_unix_s=T0 + second, nodes=[replace(ROW, temp_c=[second, 90])]))
            await world.until(pilot, lambda second=second: world.app.picture.t_unix_s == T0 + second)
        assert assessed() == each
        world.lines.put(Live(t_unix_s=T0 + 9, nodes=[replace(ROW, devices="ff")]))
        await world.until(pilot, lambda: assessed() == each * 2)
        world.lines.put(Live(t_unix_s=T0 + 40))
        await world.until(pilot, lambda: assessed() == each * 3)
        world.answers.known["findings/n2"] = Refused("no", "not now")
        world.lines.put(Live(t_unix_s=T0 + 70))
        await world.until(pilot, lambda: "STALE: not now" in world.page("node"))
        assert "link_flap" in world.page("node")
        assert not world.app.current_view.has_class("old"), "its row is still updated"
        world.lines.put(None)
        await world.until(pilot, lambda: "STALE: no controller answers" in world.page("node"))
        assert "link_flap" in world.page("node")

    play(world, test)


def test_a_node_that_is_removed_from_the_fleet() -> None:
    world = asked()

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("2", "j", "enter")
        world.lines.put(Live(t_unix_s=T0 + 1, gone=["n2"]))
        await world.until(pilot, lambda: "Node n2 does not exist, or no longer" in world.page("node"))
        await pilot.press("o")
        assert "no related items found" in world.text("foot")

    play(world, test)


@pytest.mark.costly
@pytest.mark.parametrize("size", first_tuple_in_ci((80, 24), (40, 10), (1, 1)))
def test_untrusted_text_does_not_break_the_node_page(size: tuple[int, int]) -> None:
    row = NodeRow(name=HOSTILE, rack=HOSTILE, state=HOSTILE, verdict=HOSTILE, why=HOSTILE, gpus=3,
                  devices="\x1b\u202e.", ranks=[HOSTILE], driver=HOSTILE)  # fmt: skip
    world = asked(replace(WHOLE, nodes=[row], incidents=[]))
    seen = ReportedFinding(
        device=HOSTILE, kind=HOSTILE, severity=HOSTILE, why=[HOSTILE], raw=[HOSTILE], rule=HOSTILE
    )
    world.answers.known |= {f"risk/{HOSTILE}": RISK, f"findings/{HOSTILE}": [seen]}

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("2", "enter")
        await world.until(pilot, lambda: "weight 95%" in world.page("node"))
        assert not {"\x1b", "\u202e", "\x07"} & set(world.page("node") + world.text("foot"))
        assert max(map(len, world.page("node").splitlines())) < 2500
        await pilot.press("o", "1", "escape", "right_curly_bracket")

    play(world, test, size)


def test_enter_leads_from_the_rack_to_the_incident() -> None:
    world = asked()

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("2", "j", "enter", "u")
        for view, words in (
            ("rack", "> n2"), ("node", "> 1   f fatal"), ("gpu", "Memory 40/80 GiB"), ("xid", "Xid 48 on"),
        ):  # fmt: skip
            await world.until(pilot, lambda words=words: words in painted(world))
            assert world.app.current_view.name == view
            assert not {"\x1b", "\u202e"} & set(world.page(view))
            await pilot.press("enter")
        assert world.app.current_view.name == "incident"
        assert "throttled: heat" in world.page("gpu")
        await pilot.press("escape", "u", "l")
        assert "Memory ?" in world.page("gpu"), "nothing reads GPU 0"
        await pilot.press("u", "k", "enter")
        assert "GPU 0 of n2" in world.page("gpu")
        for command, words in (
            ("gpu n2", "No such GPU"),
            ("xid n2/1/x", "No such Xid"),
            ("rack x", "No node"),
        ):
            world.app.command(command)
            await world.until(pilot, lambda words=words: words in painted(world))

    play(world, test, (80, 24))


def test_the_last_charts_stay_as_stale_when_the_agent_stops_answering() -> None:
    world = asked()

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("2", "j", "enter", "enter")
        await world.until(pilot, lambda: "4711" in world.page("gpu"))
        world.answers.known["devices/n2"] = NodeDevices(node="n2", problem="no answer")
        world.lines.put(Live(t_unix_s=T0 + 5))
        await world.until(pilot, lambda: "STALE: no answer" in world.page("gpu"))
        assert "Memory 40/80 GiB" in world.page("gpu")

    play(world, test)


def test_a_node_without_gpus_shows_its_host() -> None:
    world = asked(replace(WHOLE, nodes=[NodeRow(name="n2", state="ready", verdict="healthy")]))
    host = DeviceReadings(values={"load1": 1.5}, past={"load1": [1, 1.5]})
    world.answers.known["devices/n2"] = NodeDevices(node="n2", report=DeviceReport(devices={"node": host}))

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("2", "enter")
        await world.until(pilot, lambda: "Load 1.5" in world.page("node"))
        assert "none found" in world.page("node")
        assert "TEMP" not in world.page("node")

    play(world, test)
