"""The demo's progress in a log."""

import io

from gridctl.demo import progress
from support.fleets.agents import wait_for


def test_a_long_activity_is_named_again(monkeypatch):
    monkeypatch.setattr(progress, "REPEAT_S", 0.05)
    with progress.Progress(stream := io.StringIO()) as shown:
        shown.at(2, "starting")
        wait_for("it is repeated", lambda: "still: starting" in stream.getvalue())
