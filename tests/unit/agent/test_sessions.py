"""What the agent records of the steps that a training process reports."""

import asyncio
import math
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from gridagent import wire
from gridagent.common.local.framing import frame
from gridagent.node.sessions.server import Sessions
from gridagent.runner.spec import Launches


@pytest.mark.parametrize(
    ("loss", "no_loss"), [(math.nan, "nan"), (-math.inf, "-inf"), (None, None), (0.0, None), (2.5, None)]
)
def test_a_loss_that_is_not_finite_is_named_in_its_progress_record(tmp_path, monkeypatch, loss, no_loss):
    monkeypatch.chdir(tmp_path)  # a socket's path must be short

    async def report_a_step():
        records = asyncio.Queue()
        spool = SimpleNamespace(append=lambda kind, values, *_: records.put_nowait((kind, values)))
        sessions = Sessions(Path("agent.sock"), spool, Launches(tmp_path), None, successor=False)
        await sessions.start()
        _, writer = await asyncio.open_unix_connection("agent.sock")
        writer.write(frame(wire.Hello("rank", "0123456789abcdef", os.getpid(), "lm", 0, 2)))
        writer.write(frame(wire.Progress("lm", 0, 0, [wire.StepEntry(7, 1.0, 0.5, loss)])))
        found = dict([await asyncio.wait_for(records.get(), 60) for _ in range(2)])
        writer.close()
        await writer.wait_closed()
        await sessions.stop()
        return found["progress"]

    record = asyncio.run(report_a_step())
    assert (record["step"], record.get("no_loss")) == (7, no_loss)
