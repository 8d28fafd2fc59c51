"""The ledger against jobs whose losses are known, and its prices."""

import math
import random
from collections import Counter

import pytest

from gridctl.errors import UsageError
from gridctl.finops.goodput import compute, sections
from gridctl.finops.ledger import Account, Event, Ledger, Placement, Step, account, uncovered_s
from gridctl.finops.scenario import Scenario

pytestmark = pytest.mark.quick

GPUS = 3600  # so that GPU-hours read as seconds
TROUBLES = ("swap", "recovery", "rollback", "restart", "checkpoint", "saved", "straggler", "mystery")


class Job:
    """Steps of 2 s that keep their own books."""

    def __init__(self, skew_s: float = 0.0) -> None:
        self.steps: list[Step] = []
        self.events: list[Event] = []
        self.truth: Counter[str] = Counter()
        self.now_s = self.waited_s = 0.0
        self.next, self.skew_s = 0, skew_s
        self.step("start_up", 30)
        self.train(60)

    def step(self, loss: str = "productive", lost_s: float = 0, work: str = "productive") -> None:
        self.truth[loss] += lost_s
        self.truth[work] += 2
        self.now_s += lost_s + 2
        startup_s = lost_s + 2 if loss == "start_up" else None
        self.steps.append(Step(self.now_s, self.next, lost_s + 2, GPUS, self.waited_s, startup_s))
        self.next += 1

    def train(self, count: int, **how) -> None:
        for _ in range(count):
            self.step(**how)

    def die(self, for_s: float) -> None:
        self.events.append(Event("death", self.now_s + 1, self.now_s + 1))
        self.now_s, self.waited_s = self.now_s + for_s, 0.0
        self.truth["stalled"] += for_s

    def suffer(self, trouble: str, lost_s: float) -> None:
        at_s = self.now_s + self.skew_s
        if trouble in ("rollback", "restart"):
            self.next -= 20
            if trouble == "restart":
                self.die(lost_s)
            else:
                self.events.append(Event("recovery", at_s, at_s + 1, self.next))
            self.step("start_up" if trouble == "restart" else "stalled", lost_s, "repeated_steps")
            self.train(19, work="repeated_steps")
        elif trouble == "straggler":
            self.events.append(Event("straggler", self.now_s + 0.1, self.now_s + 150.1))
            self.train(50, loss="stragglers", lost_s=1)
        elif trouble == "checkpoint":
            self.waited_s += lost_s
            self.step("checkpoint_stalls", lost_s)
        elif trouble == "mystery":
            self.step("unknown", lost_s)
        else:
            self.events.append(Event(trouble, at_s, at_s + 1, self.next))
            self.step(
                {"swap": "swap_pauses", "recovery": "stalled", "saved": "checkpoint_stalls"}[trouble], lost_s
            )
        self.train(60)


@pytest.mark.parametrize("seed", range(25))
def test_each_loss_is_booked_to_its_cause_and_periods_add_up(seed: int) -> None:
    rng = random.Random(seed)
    job = Job(skew_s=rng.uniform(-5, 5))
    for trouble in rng.choices(TROUBLES, k=8):
        job.suffer(trouble, rng.randint(10, 500))
    whole = account(job.steps, job.events)
    assert whole.gpu_h == pytest.approx(dict(job.truth))
    cut_s = rng.uniform(0, job.now_s)
    early, late = (account(job.steps, job.events, period=p) for p in ((0, cut_s), (cut_s, math.inf)))
    assert dict(Counter(early.gpu_h) + Counter(late.gpu_h)) == pytest.approx(whole.gpu_h)
    assert early.recoveries + late.recoveries == whole.recoveries

    some = [step for step in job.steps[:-1] if step.startup_s or rng.random() < 0.3] + job.steps[-1:]
    result = compute(Scenario(), Ledger(jobs={"lm": account(some, job.events)}, spare_gpu_h=7))
    assert result.total.gpu_h.value == pytest.approx(job.now_s + 7)
    for unit in ("gpu_h", "usd", "kwh"):
        assert sum(getattr(p, unit).value for p in result.parts) == pytest.approx(
            getattr(result.total, unit).value
        )


def test_a_swap_counts_even_if_no_steps_are_known_around_it() -> None:
    job = Job()
    before, after = Event("swap", -50, -48, 7, GPUS), Event("swap", 900, 903, 500, GPUS)
    for steps in ([], job.steps):
        found = account(steps, [before, after])
        assert (found.swaps, found.swap_gpus, found.handover_gpu_h) == (2, 2 * GPUS, 5)
        assert account(steps, [before, after], period=(0, 1000)).handover_gpu_h == 3


def test_time_without_steps_is_never_productive() -> None:
    job, held = Job(), [Placement(0, 1152, GPUS)]
    assert account([], placements=held).gpu_h == {"unknown": 1152}
    assert account(job.steps, (), held).gpu_h == {**job.truth, "unknown": 1000}
    assert account(job.steps, [Event("stall", 160, 160)], held).gpu_h == {**job.truth, "stalled": 1000}


@pytest.mark.parametrize("died", [False, True])
def test_a_launch_at_step_0_is_a_new_job_unless_the_last_one_died(died: bool) -> None:
    job, work = Job(), "unknown" if died else "productive"
    if died:
        job.die(500)
    else:
        job.now_s += 500
    job.next = 0
    job.step("start_up", 30, work)
    job.train(60, work=work)
    job.train(5)
    assert account(job.steps, job.events).gpu_h == job.truth


def test_prices_energy_and_restarts() -> None:
    own = Account(gpu_h={"productive": 90, "stalled": 2}, recoveries=1, recovery_gpus=16, handover_gpu_h=2)
    ledger = Ledger(jobs={"lm": own}, spare_gpu_h=8)
    result = compute(Scenario.of(usd_per_gpu_h=3, restart_h=2, node_kw=8, idle_node_kw=4), ledger)
    assert (result.goodput.value, result.total.usd.value, result.total.kwh.value) == (0.9, 300, 95.5)
    assert (result.restarts.saved_usd.value, result.restarts.saved_after_spares_usd.value) == (90, 66)
    assert (result.goodput.source, result.restarts.saved_usd.source) == ("measured", "configured")
    assert compute(Scenario(), ledger).total.usd.source == "prior"
    assert "90 % advanced training" in sections(result)[0].blocks[0].text


def test_the_expectation_agrees_with_a_simulation() -> None:
    only_pauses = {
        "spares": 1,
        "down_fraction": 0,
        "swap_success": 1,
        "swap_overhead": 0,
        "checkpoint_stall_s": 0,
    }
    scenario = Scenario.of(nodes=4800, faults_per_1000_node_days=5, recovery_s=900, **only_pauses)
    result, rng = compute(scenario, Ledger()), random.Random(1)
    gaps_h = [rng.expovariate(1) for _ in range(50_000)]
    assert result.goodput.value == pytest.approx(
        sum(max(0, h - 0.25) for h in gaps_h) / sum(gaps_h), rel=0.01
    )
    assert "measured" not in {part.gpu_h.source for part in result.parts}
    assert compute(Scenario.of(nodes=128), Ledger()).restarts.saved_usd.low > 0
    with pytest.raises(UsageError, match="give --nodes"):
        compute(Scenario(), Ledger())


def test_without_spares_every_fault_is_a_restart() -> None:
    none, some = (compute(Scenario.of(nodes=128, spares=count), Ledger()) for count in (0, 4))
    assert none.restarts.hot_swap_gpu_h == none.restarts.restart_gpu_h
    assert none.restarts.saved_usd.high == 0
    assert "saves nothing" in sections(none)[0].blocks[1].text
    assert "before its overhead" in sections(some)[0].blocks[1].text


def test_no_part_prints_larger_than_the_total() -> None:
    ledger = Ledger(jobs={"lm": Account(gpu_h={"productive": 46_080})})
    shown = sections(compute(Scenario.of(usd_per_gpu_h=3.1), ledger))
    productive, total = shown[0].blocks[-1].rows
    assert productive[1:3] == total[1:3] == ["46,100", "$143,000"]
    assert "Stack" not in str(shown), "a chart of one bar shows nothing"


@pytest.mark.parametrize(
    "ledger",
    [
        Ledger(jobs={"lm": Account(gpu_h={"productive": 1, "unknown": 1999})}),
        Ledger(spare_gpu_h=5),
        Ledger(broken_gpu_h=5),
    ],
)
def test_no_goodput_is_stated_from_too_little(ledger: Ledger) -> None:
    shown = str(sections(compute(Scenario(), ledger)))
    assert "Goodput is unknown: too little data" in shown
    assert "advanced training" not in shown


def test_uncovered_time_against_counting() -> None:
    rng = random.Random(0)
    for _ in range(200):
        span, *covers = (tuple(sorted(rng.sample(range(30), 2))) for _ in range(rng.randint(1, 5)))
        free = [t for t in range(*span) if not any(a <= t < b for a, b in covers)]
        assert uncovered_s(span, covers) == len(free)
