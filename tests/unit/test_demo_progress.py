"""The demo's progress, in a log and on a terminal."""

import io

import pyte

from gridctl.demo import progress
from support.fleets.agents import wait_for


def test_a_long_activity_is_named_again(monkeypatch):
    monkeypatch.setattr(progress, "REPEAT_S", 0.05)
    with progress.Progress(stream := io.StringIO()) as shown:
        shown.at(2, "starting")
        wait_for("it is repeated", lambda: "still: starting" in stream.getvalue())


class Terminal(io.StringIO):
    def isatty(self):
        return True


def test_the_bar_shows_text_as_it_is_and_makes_room_for_a_prompt(monkeypatch):
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "60")
    stream = Terminal()

    def screen():
        shown = pyte.Screen(60, 5)
        pyte.Stream(shown).feed(stream.getvalue().replace("\n", "\r\n"))
        return [line.rstrip() for line in shown.display if line.strip()], shown.cursor.hidden

    with progress.Progress(stream) as shown:
        shown.at(2, "starting")
        shown.at(50, "[red]{n} " + "long " * 30)
        (line,), _ = screen()
        assert "s  [red]{n} long" in line
        with shown.paused():
            stream.write("go on? yes\n")
            assert screen() == (["go on? yes"], False)
        shown.at(60, "going on")
        assert screen()[0][1].endswith("going on")
    assert screen() == (["go on? yes"], False)
