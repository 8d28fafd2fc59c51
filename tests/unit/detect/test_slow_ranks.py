"""The slow rank is found from what synchronous ranks report: equal steps, and unequal waits."""

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gridagent.wire.runner import Split
from gridctl.detect.job.slow_ranks import DATA, JobPace
from gridctl.model.fleet import Rank
from gridctl.rules.tables import builtin
from support.marks import in_full


class Lockstep:
    """Ranks whose steps end together, with sampling noise."""

    def __init__(self, seed, ranks=4, uneven=0.0, is_pipeline=False):
        self.random, self.uneven, self.is_pipeline = random.Random(seed), uneven, is_pipeline
        self.pace = JobPace(builtin().thresholds.straggler)
        self.totals = [[0.0, 0.0, 0.0, 0] for _ in range(ranks)]

    def run(self, steps, *, step_s=1.0, compute=(), data=()):
        """`compute` and `data`: rank -> further seconds. Returns the ranks that were accused meanwhile."""
        accused = set()
        for _ in range(steps):
            own = [
                step_s * self.random.uniform(1 - self.uneven, 1 + self.uneven) + dict(compute).get(rank, 0.0)
                for rank in range(len(self.totals))
            ]
            own = [seconds + dict(data).get(rank, 0.0) for rank, seconds in enumerate(own)]
            for rank, total in enumerate(self.totals):
                waited_s = max(own) - own[rank] + self.random.gauss(0.05, 0.02)
                more = (max(own) + 0.05, dict(data).get(rank, 0.0), waited_s, 1)
                total[:] = map(sum, zip(total, more, strict=True))
            self.pace.take([self._rank(rank, max(own)) for rank in range(len(own))])
            accused |= self.pace.slow.keys()
        return accused

    def _rank(self, rank, step_s):
        total_s, data_s, waiting_s, waits = self.totals[rank]
        split = Split(total_s, data_s, waiting_s, 0.0, waits, 0.0, 0.0, self.is_pipeline)
        about = {"job": "lm", "node": f"n{rank}", "session": f"s{rank}", "pid": 1, "epoch": 0, "step": 1}
        return Rank(**about, rank=rank, state="training", step_s_median=step_s, split=split)


@settings(max_examples=20)
@given(st.integers(), st.sampled_from([2, 4, 16]), st.data())
def test_a_rank_that_takes_a_fifth_longer_is_named_within_50_steps_and_cleared(seed, ranks, data):
    job, slow = Lockstep(seed, ranks, uneven=0.05), data.draw(st.integers(0, ranks - 1))
    assert not job.run(60)
    assert job.run(50, compute={slow: 0.2}) == {slow}
    assert any(not job.run(1) for _ in range(30))
    assert not job.run(60)


def test_a_rank_that_is_named_early_stays_named():
    job = Lockstep(1)
    job.run(40)
    named = [bool(job.run(1, compute={2: 0.5})) for _ in range(40)]
    assert named == sorted(named) != [False] * 40


def test_the_phase_and_the_cost_are_named():
    job = Lockstep(1)
    job.run(30, step_s=0.25, data={2: 0.8})
    assert job.pace.slow[2].phase == DATA
    assert job.pace.slow[2].text.startswith("rank 2 on n2 waits 0.7")
    assert " s of each step for data; the job runs at 2" in job.pace.slow[2].text


def test_all_ranks_of_one_of_two_nodes_are_found():
    job = Lockstep(1, ranks=8)
    assert job.run(40, compute=dict.fromkeys(range(4, 8), 0.3)) == {4, 5, 6, 7}


@pytest.mark.parametrize("seed", [*range(3), *in_full(*range(3, 10))])
def test_uneven_batches_and_long_evaluations_accuse_nobody(seed):
    job = Lockstep(seed, ranks=3 + seed % 3, uneven=0.4)
    for _ in range(6):
        assert not job.run(100) | job.run(1, compute={0: 300.0}) | job.run(2, data={3: 5.0})


@pytest.mark.parametrize(("is_pipeline", "rank"), [(False, 0), (True, 2)])
def test_work_of_its_own_is_no_slowness_but_more_of_it_is(is_pipeline, rank):
    job = Lockstep(1, is_pipeline=is_pipeline)
    assert not job.run(200, compute={rank: 0.3})
    assert job.run(50, compute={rank: 0.6}) == {rank}


def test_a_job_that_slows_down_as_a_whole_is_reported_as_that():
    job = Lockstep(1)
    assert not job.run(40)
    assert job.pace.slowed is None
    assert not job.run(60, step_s=2.0)
    assert job.pace.slowed == (1.0, 2.0)
