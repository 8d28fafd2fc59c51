"""What the agent records of the steps that a training process reports."""

import asyncio
import math
import os
import random
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from gridagent import wire
from gridagent.common.local import last_steps
from gridagent.common.local.framing import frame
from gridagent.node.sessions.server import Sessions
from gridagent.node.sessions.state import Session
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


#: It takes steps until it has the agent's memory. No flush can follow the three after those.
KILLED_RANK = """\
import os, time
from gridagent import wire
from gridagent.common.local.agent_link import Link

link = Link("agent.sock", lambda: wire.Hello("rank", "0123456789abcdef", os.getpid(), "lm", 0, 2))
link.start()
step = 0

def end_step():
    global step
    link.step("lm", 0, 0, wire.StepEntry(step, time.time(), 0.1, step / 2))
    step += 1

end_step()
while link._last_steps is None:
    time.sleep(0.01)
end_step()
link.flush()
link._flush_lock.acquire()
for _ in range(3):
    end_step()
os.kill(os.getpid(), 9)
"""


def test_the_agent_has_a_killed_ranks_unsent_steps_once_it_shows_the_rank_as_gone(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    async def kill_a_rank():
        records = []
        spool = SimpleNamespace(append=lambda *record: records.append(record), flush_now=lambda: None)
        sessions = Sessions(Path("agent.sock"), spool, Launches(tmp_path), None, successor=False)
        await sessions.start()
        process = await asyncio.create_subprocess_exec(sys.executable, "-c", KILLED_RANK)
        async with asyncio.timeout(60):
            while not (gone := [rank for rank in sessions.ranks() if not rank.connected]):
                await asyncio.sleep(0.001)
            assert await process.wait() == -9
        await sessions.stop()
        return gone[0], [
            (values["step"], values["loss"]) for kind, values, *_ in records if kind == "progress"
        ]

    rank, streamed = asyncio.run(kill_a_rank())
    assert (rank.step, rank.loss) == (4, 2.0)
    assert streamed == [(step, step / 2) for step in range(5)]


@pytest.mark.parametrize("seed", range(20))
def test_each_step_counts_once_whether_it_is_sent_or_read_or_both(seed):
    chance = random.Random(seed)
    session = Session(wire.Hello("rank", "0123456789abcdef", 1, "lm", 0, 2), 1)
    with session.share_last_steps() as file:
        writer = last_steps.Writer(file)
    # The job goes back every seven steps, so that their numbers repeat.
    reports = [
        (at // 7, wire.StepEntry(at % 7, float(at), 0.1, chance.choice([None, math.inf, chance.random()])))
        for at in range(chance.randrange(3 * last_steps.CELLS))
    ]
    for report in reports:
        writer.add(report)
    entries = [entry for _, entry in reports]
    sent = max(0, len(reports) - chance.randrange(last_steps.CELLS))
    session.advance(entries[:sent])
    unsent = session.unsent_steps()
    session.close_last_steps()
    assert [(message.epoch, entry) for message in unsent for entry in message.entries] == reports[sent:]
    session.expect_again(unsent)
    later = wire.StepEntry(0, 1e6, 0.1)
    assert session.advance([*entries[sent:], later]) == [later]


@pytest.mark.parametrize("seed", range(20))
def test_memory_with_anything_in_it_can_be_read(seed):
    chance = random.Random(seed)
    with last_steps.create() as file:
        file.truncate(file.write(chance.randbytes(chance.choice([0, 5, 5000, 50_000]))))
        assert len(last_steps.read(file)) < last_steps.CELLS
