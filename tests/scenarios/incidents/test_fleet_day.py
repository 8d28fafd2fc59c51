"""Simulate 64 nodes with sixty days of faults and noise in one day or less, and check detection delays."""

import pytest

from gridctl.ports.recording.reader import Job, job_members
from gridctl.replay.playback import Playback
from gridctl.replay.score import Score, Scorer, quantile
from gridctl.rules.tables import builtin
from gridctl.simulate.emit import play
from gridctl.simulate.layout import fleet
from gridctl.simulate.plan import life
from support.marks import in_full, in_rotation

NODES, GPUS, SEED, FAULT_HOURS = 64, 2, "25", 60 * 24.0


@pytest.fixture(scope="module", params=[*in_full(6.0), *in_rotation(24.0)], ids="{:g}h".format)
def score(request: pytest.FixtureRequest) -> Score:
    hours = request.param
    simulated_fleet = fleet(NODES, SEED, GPUS)
    story = life(simulated_fleet, hours, FAULT_HOURS / hours)
    jobs = [
        Job(job, {str(rank): node for rank, node in enumerate(m)}) for job, m in simulated_fleet.jobs.items()
    ]
    playback = Playback(builtin(), simulated_fleet.nodes, job_members(jobs))
    judge = Scorer(story.truth())
    for record in play(story, hours):
        for line in playback.feed(record):
            judge.feed(line)
    return judge.score("day", NODES, hours * 3600.0)


def test_no_node_is_preempted_unnecessarily(score: Score) -> None:
    assert score.preemptions >= 5
    assert (score.unnecessary, score.false_nodes, score.premature_nodes) == ([], [], [])


def test_every_fault_is_found_and_the_decisive_ones_in_time(score: Score) -> None:
    assert score.missed() == []
    streamed = score.delays_s(preempt_job=True, signal="streamed")
    polled = score.delays_s(preempt_job=True, signal="polled")
    assert streamed
    assert (quantile(streamed, 1.0) or 0.0) <= 1.0
    assert (quantile(polled, 1.0) or 0.0) <= 30.0
