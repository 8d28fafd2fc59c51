"""Replay in the console: the state at a given time does not depend on how one seeks to it."""

import gzip
import json
import queue
import threading
from collections.abc import Iterator
from dataclasses import replace
from itertools import count, islice
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from textual.pilot import Pilot
from textual.widgets import Input

from gridctl.config.files import detect_policy
from gridctl.errors import ConfigError, UsageError
from gridctl.model.display.live import FleetPicture
from gridctl.model.policy import Policy
from gridctl.ports.recording.reader import Recording, job_members
from gridctl.replay.playback import Playback
from gridctl.replay.player import SeekableReplay
from gridctl.tui.data.replay import END_S, Player, parse_offset
from support.console.console_world import FULL_UPDATE, ConsoleHarness, play
from support.marks import fewer_examples

ECC = Path(__file__).parents[3] / "recordings/ecc-storm.jsonl.gz"
POLICY = detect_policy(Policy())


@pytest.fixture(autouse=True)
def _closed() -> Iterator[None]:
    yield
    while OPEN:
        OPEN.pop().close()


OPEN: list[SeekableReplay] = []


def open_replay(path: Path = ECC) -> SeekableReplay:
    OPEN.append(SeekableReplay(path, POLICY))
    return OPEN[-1]


@pytest.mark.parametrize(
    ("text", "to_s"),
    [("start", 0), ("end", END_S), ("+10m", 700), ("-30s", 70), ("-1h", 0), ("90", 90), ("2:14", 134),
     ("1:02:14", 3734), (" +1.5m ", 190), ("+1h30m", 5500), ("-00:00:30", 70), ("+1:30", 190)],
)  # fmt: skip
def test_valid_offsets(text: str, to_s: float) -> None:
    assert parse_offset(text, 100.0) == to_s


@pytest.mark.parametrize("text", ["", "x", "1:2", "+", "10 x", "\u0661", "1e9"])
def test_invalid_offsets(text: str) -> None:
    with pytest.raises(UsageError):
        parse_offset(text, 100.0)


def test_the_final_state_matches_the_replay_command() -> None:
    recording = Recording(ECC)
    header = recording.header
    playback = Playback(POLICY, header.nodes, job_members(header.jobs))
    lines = [line for record in recording.records() for line in playback.feed(record)]
    recording.close()
    replay = open_replay()
    replay.seek(END_S)
    assert replay.ended
    found = replay.picture()
    verdicts = {line["node"]: line["kind"] for line in lines if line["type"] == "verdict"}
    assert {name: row.verdict for name, row in found.nodes.items()} == verdicts
    incidents = [(line["node"], line["kind"]) for line in lines if line["type"] == "incident"]
    assert [(row.node, row.kind) for row in found.incidents] == incidents
    decided = [line["action"] for line in lines if line["type"] == "decision"]
    assert found.incidents[-1].decision == decided[-1]
    assert found.nodes["n2"].devices == "...c...."
    assert found.jobs[0].step == 78
    assert [spare.node for spare in found.spares] == ["n4"]


@pytest.mark.costly
@fewer_examples
@given(st.lists(st.sampled_from([0.0, 1.0, 3.5, 8.4, 12.1, 20.0, 39.0, END_S]), min_size=1, max_size=5))
def test_seeking_back_and_forth_equals_seeking_directly(moments: list[float]) -> None:
    jumping, straight = open_replay(), open_replay()
    for to_s in moments:
        jumping.seek(to_s)
    straight.seek(moments[-1])
    assert jumping.picture() == straight.picture()
    assert list(jumping.events) == list(straight.events)


def test_from_event_to_event() -> None:
    replay = open_replay()
    seen = []
    while not replay.ended:
        list(replay.seeking_next_event())
        seen.append(round(replay.t_s, 1))
    assert seen[:3] == [3.3, 8.3, 10.3]
    assert replay.previous_event_s() == pytest.approx(12.3)


def damaged(tmp_path: Path, content: bytes) -> Path:
    path = tmp_path / "damaged.jsonl"
    path.write_bytes(content)
    return path


@pytest.mark.parametrize("content", [b"", b"\x00" * 100, b"{}\n", b'{"recording": "x"}\n', b"\x1f\x8bxx"])
def test_an_invalid_recording_is_refused(tmp_path: Path, content: bytes) -> None:
    with pytest.raises(ConfigError, match=r"damaged\.jsonl is not a recording"):
        open_replay(damaged(tmp_path, content))


def test_odd_records_and_a_torn_end_are_survived(tmp_path: Path) -> None:
    head, *rest = gzip.decompress(ECC.read_bytes()).splitlines()
    odd = [
        {
            "t": 1.0,
            "node": "n1",
            "kind": "progress",
            "job": 7,
            "rank": 0,
            "step": 1,
            "loss": "x",
            "epoch": [],
        },
        {"t": 1.0, "node": "n9", "kind": "note", "action": "drain", "text": "[red]"},
        {"t": 1.0, "node": "n1", "kind": "sample", "device": 7, "v": 7},
        {"t": 1.0, "node": "n1", "kind": "new"},
    ]
    lines = [head, *(json.dumps(each).encode() for each in odd), *rest, rest[-1][:20]]
    replay = open_replay(damaged(tmp_path, b"\n".join(lines)))
    replay.seek(END_S)
    assert replay.picture().nodes["n9"].state == "cordoned", "without heartbeats, silence means nothing"
    assert replay.picture().nodes["n2"].verdict == "faulty"


def test_playback_is_deterministic() -> None:
    def lines() -> list[object]:
        now_s = [0.0]
        player = Player(open_replay(), "x", clock=lambda: now_s[0])
        player.speed = 600
        found: list[object] = []
        for line in player.listen():
            found.append(line)
            now_s[0] += 0.01
            if player._timeline.ended:
                break
            player._commands.put(player._advance)  # a tick that does not wait
        return found

    first = lines()
    assert first == lines()
    assert len(first) > 3


@pytest.mark.costly
def test_a_replay_in_the_console_and_back_to_the_fleet() -> None:
    orders: queue.Queue[str] = queue.Queue()

    def player(what: str) -> Player:
        orders.put(what)
        if what == "none":
            raise ConfigError("none is no recording")
        return Player(open_replay(), "ecc-storm")

    world = ConsoleHarness(FULL_UPDATE)
    object.__setattr__(world.app.preferences, "play", player)

    async def types(pilot: Pilot[None], text: str) -> None:
        await pilot.press("colon")
        world.app.query_one("#line", Input).value = text
        await pilot.press("enter")

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("n")
        assert "no replay is open" in world.text("foot")
        await types(pilot, ":seek +1m")
        assert "no replay is open" in world.text("foot")
        await types(pilot, ":replay none")
        await world.until(pilot, lambda: "none is no recording" in world.text("foot"))
        assert "prod" in world.text("top"), "the console is unchanged"
        await pilot.press("A")
        await types(pilot, ":replay ecc-storm")
        await world.until(pilot, lambda: "REPLAY 2026-11-01 03:12" in world.text("top"))
        assert not world.app.action_flow.arming.left_s
        await pilot.press("p")
        await world.until(pilot, lambda: "PAUSED" in world.text("top"))
        await types(pilot, ":seek end")
        await world.until(pilot, lambda: "1 FAULTY" in world.text("top") and "ENDED" in world.text("top"))
        await pilot.press("2")
        assert "gpu:3: ecc_" in world.lines_of("nodes")
        assert "n3" in world.lines_of("nodes")
        await pilot.press("j", "a")
        await pilot.press("escape", "A")
        assert "actions are not available in a replay" in world.text("foot")
        await types(pilot, ":seek 0:05")
        await world.until(pilot, lambda: "1 SUSPECT" in world.text("top"))
        await pilot.press("n")
        await world.until(pilot, lambda: "+0:08 " in world.text("top"))
        await pilot.press("N")
        await world.until(pilot, lambda: "+0:03 " in world.text("top"))
        await pilot.press("greater_than_sign", "p")
        assert "x10" in world.text("top")
        await types(pilot, ":live")
        for _ in range(2):  # the previous listener thread may consume one
            world.lines.put(FULL_UPDATE)
        await world.until(pilot, lambda: "prod" in world.text("top"))
        assert set(world.app.picture.nodes) == {"n1", "n2", "n3"}
        assert world.app.picture.nodes["n3"].verdict == "blind", "nothing of the replay is left"

    play(world, test)
    assert isinstance(world.app.picture, FleetPicture)


def test_a_long_seek_shows_progress_and_can_be_stopped_or_replaced() -> None:
    replay = open_replay()
    player = Player(replay, "x", clock=count().__next__)  # every slice seems to take a second
    lines = player.listen()
    next(lines)
    player.seek("30s")
    shares = [int(player.status_text.partition("SEEKING ")[2][:-1]) for _ in islice(lines, 4)]
    assert shares[0] < shares[-1] < 100
    reached_s = player.read(lambda timeline: timeline.t_s)
    player.pause()
    next(lines)
    assert (replay.t_s, player.status_text.split()[-1]) == (reached_s, "PAUSED")
    player.seek("end")
    next(lines)
    player.seek("1s")
    player.seek("+1s")
    assert any(replay.t_s == 2 for _ in islice(lines, 8))


@pytest.mark.costly
def test_a_replayed_node_has_findings_risk_and_xids_of_that_moment() -> None:
    world, player = ConsoleHarness(FULL_UPDATE), Player(open_replay(), "ecc-storm")
    object.__setattr__(world.app.preferences, "play", lambda what: player)
    words = ("ecc_uncorrectable_dram: CRITICAL", "node: 100 of 100", "Xid 48  x1")

    async def test(pilot: Pilot[None]) -> None:
        player.pause()
        player.seek("end")
        world.app.command("replay ecc-storm")
        await world.until(pilot, lambda: "n4" in world.app.picture.nodes)
        world.app.command("node n2")
        await world.until(pilot, lambda: all(word in world.page("node") for word in words))
        player.seek("1s")
        await world.until(pilot, lambda: not any(word in world.page("node") for word in words))

    play(world, test)


@pytest.mark.parametrize("every_s", [10, 60])
def test_the_gaps_of_an_excerpt_are_no_outage_and_move_no_event(tmp_path: Path, every_s: int) -> None:
    header = {"recording": 1, "excerpt": True, "nodes": [{"name": f"n{n}", "gpus": 1} for n in range(1, 6)]}
    sample = {"kind": "sample", "device": "gpu:0", "pci": "0000:9b:00.0", "v": {"temp_c": 50}}
    xid = {
        "kind": "log",
        "source": "kmsg",
        "line": "NVRM: Xid (PCI:0000:9b:00): 79, GPU has fallen off the bus.",
    }
    records = [{"t": t, "node": "n1", "kind": "beat", "boot": "b", "seq": t} for t in range(20)]
    records += [{"t": t, "node": n, **sample} for t in range(20, 300, every_s) for n in ("n1", "n2")]
    records += [{"t": t, "node": "n1", **more} for t, more in ((600, xid), (610, sample))]
    replay = open_replay(damaged(tmp_path, "\n".join(map(json.dumps, [header, *records])).encode()))
    for t_s, verdict in ((70, "healthy"), (250, "healthy"), (599, "unknown")):
        replay.seek(t_s)
        found = replay.picture()
        assert [row.verdict for row in found.nodes.values()] == [verdict] * 2 + ["unknown"] * 3
        assert "unreachable" not in {row.state for row in found.nodes.values()}
        assert not found.incidents
    replay.seek(END_S)
    assert [(row.node, row.opened_unix_s) for row in replay.picture().incidents] == [("n1", 600)]


def test_progress_counts_what_was_played_and_not_what_was_read_ahead() -> None:
    replay = open_replay()
    replay.seek(4)
    assert 0 < replay.read_share < 0.3


def test_live_cancels_a_replay_that_is_opening() -> None:
    world, go_on, closed = ConsoleHarness(FULL_UPDATE), threading.Event(), threading.Event()
    player = Player(open_replay(), "x", done=closed.set)
    world.app.preferences = replace(world.app.preferences, play=lambda _: go_on.wait() and player)

    async def test(pilot: Pilot[None]) -> None:
        world.app.command("replay x")
        world.app.command("live")
        go_on.set()
        await world.until(pilot, closed.is_set)
        assert not world.app.replaying

    play(world, test)
