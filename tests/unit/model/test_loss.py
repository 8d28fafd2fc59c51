"""A loss that is not reported and one that is NaN stay apart, although JSON has null for both."""

import math

import msgspec
import pytest

from gridagent.node.sessions.state import Session
from gridagent.wire import Hello, RankStatus, StepEntry
from gridctl.model.display.live import JobRow
from gridctl.model.display.rows import job_row
from gridctl.model.fleet import jobs, loss_text
from support.samples.runbook_world import node, status


def sent(value, kind):
    return msgspec.json.decode(msgspec.json.encode(value), type=kind)


def reported(rank, loss):
    session = Session(Hello(role="rank", session=f"s{rank}", pid=1, job="lm", rank=rank, world_size=2), 1)
    session.advance([StepEntry(9 - rank, 1.0, 0.1, loss)])
    return sent(msgspec.structs.replace(session.as_rank(), connected=True), RankStatus)


@pytest.mark.parametrize(
    ("losses", "text", "no_loss"),
    [
        ((None, None), "-", "none"),
        ((None, 2.5), "2.5", ""),
        ((1.5, 2.5), "1.5", ""),
        ((1.5, math.nan), "NaN", "nan"),
        ((None, -math.inf), "-inf", "-inf"),
    ],
)
def test_a_jobs_loss_reaches_the_console(losses, text, no_loss):
    (job,) = jobs([node(status("n1", ranks=[reported(*pair) for pair in enumerate(losses)]))])
    row = sent(job_row(job), JobRow)
    assert (loss_text(row.loss, row.no_loss, "g"), row.no_loss) == (text, no_loss)


def test_the_null_of_an_older_agent_is_unknown():
    ranks = [reported(0, None), msgspec.structs.replace(reported(1, math.nan), no_loss="")]
    (job,) = jobs([node(status("n1", ranks=ranks))])
    assert job_row(job).no_loss == ""
