"""Loss spikes in the step reports of a job."""

import random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gridagent.wire import StreamRecord
from gridagent.wire.losses import LossWatch, SpikeLimits
from gridctl.detect.watchdog import Watch
from gridctl.model.health.findings import Decision, Finding, Output, WatchedNode
from gridctl.rules.tables import builtin

POLICY = builtin()
RANKS = 16
NAMES = [f"n{number}" for number in range(8)]


class Job:
    """Sixteen ranks on eight nodes, with seeded noise."""

    def __init__(self, seed: int = 0, ranks: int = RANKS) -> None:
        self.watch = Watch(
            POLICY, [WatchedNode(name=name) for name in NAMES], {name: {"j"} for name in NAMES}
        )
        self.rng = random.Random(seed)
        self.step, self.ranks, self.epoch = 0, ranks, 0
        self.order = list(range(ranks))
        self.outputs: list[Output] = []

    def feed(self, node: str, kind: str, **v: Any) -> None:
        record = StreamRecord(seq=1, boot="b", t_unix_s=self.step * 10.0, node=node, kind=kind, v=v)
        self.outputs += self.watch.feed(record)

    def run(self, steps: int, loss: float | None = 2.0) -> "Job":
        for _ in range(steps):
            self.step += 1
            for name in NAMES:
                self.feed(name, "beat", boot="b", seq=self.step)
            value = None if loss is None else loss + self.rng.gauss(0.0, 0.02)
            for rank in self.order:
                about = {"job": "j", "rank": rank, "epoch": self.epoch, "step": self.step}
                self.feed(NAMES[rank % len(NAMES)], "progress", **about, loss=value, step_s=10.0)
        return self

    def reported(self) -> list[tuple[str, str]]:
        assert not any(isinstance(out, Decision) or out.preempt_job for out in self.outputs)
        return [(out.node, out.kind) for out in self.outputs if isinstance(out, Finding)]


def test_a_sustained_loss_spike_is_reported_once_and_a_brief_one_is_not() -> None:
    job = Job().run(60).run(1, loss=9.0).run(20).run(2, loss=9.0).run(20)
    assert job.reported() == []
    job.run(10, loss=4.0)
    assert job.reported() == [("", "loss_spike")]
    assert [out.job for out in job.outputs if out.kind == "loss_spike"] == ["j"]
    assert job.run(30).run(10, loss=4.0).reported() == [("", "loss_spike")] * 2, (
        "a second spike is reported again"
    )


def test_a_loss_that_falls_or_is_not_known_is_no_spike() -> None:
    job = Job()
    for loss in (11.0, 8.0, 6.0, 4.0, 3.0, 2.5, 2.2):
        job.run(15, loss=loss).run(1, loss=None)
    assert job.reported() == []


def test_a_rollback_to_a_checkpoint_is_not_a_loss_spike() -> None:
    job = Job()
    for step in range(200):
        job.run(1, loss=6.0 - step / 50)
    job.step = 20
    for step in range(20, 120):
        job.run(1, loss=6.0 - step / 50)
    assert job.reported() == []


@settings(max_examples=25, deadline=None)
@given(st.permutations(range(RANKS)), st.integers(0, 99))
def test_the_order_in_which_ranks_report_changes_nothing(order: list[int], seed: int) -> None:
    usual, other = Job(seed), Job(seed)
    usual.run(30), other.run(30)
    other.order = order
    for job in (usual, other):
        job.run(20).run(10, loss=5.0)
    assert usual.reported() == other.reported() == [("", "loss_spike")]


@pytest.mark.parametrize(("factor", "is_spike"), [(1.1, False), (1.2, False), (1.35, True), (3.0, True)])
def test_the_controller_warns_of_just_those_rises_that_a_rank_finds_lasting(factor, is_spike) -> None:
    assert POLICY.thresholds.loss_spike == SpikeLimits()
    rank = LossWatch()
    rng = random.Random(0)
    for step in range(90):
        rank.take(step, 2.0 * (factor if step >= 60 else 1.0) + rng.gauss(0.0, 0.02), 10.0 * step)
    assert bool(rank.bad_loss and rank.bad_loss.is_lasting) is is_spike
    assert Job().run(60).run(30, loss=2.0 * factor).reported() == [("", "loss_spike")] * is_spike
