"""Any damage to a transfer is detected and named before the commit, and training is unaffected."""

import pytest

from gridagent.train.transport.pieces import CHUNK_BYTES
from support.fleets.fleet import Job, Run, TrainingFleet, assert_same
from support.marks import in_rotation

HASH = ("does not match the source's hash",)
NO_MOMENT = ("optimizer/0/exp_avg (optimizer)", "not in the manifest")
#: kind of training -> damage -> what must be named in `found`
DAMAGE = {
    "ddp": {
        "bit": HASH,
        "manifest": ("model/0.weight", "in the manifest"),
        "moment": NO_MOMENT,
        "buffer": ("model/mask (buffers)", "not in the manifest"),
        "rng": ("rng: received digest",),
        "nan": ("model/0.weight (parameters)", "NaN"),
    },
    "wide": {
        "bit=0": HASH,
        "bit=middle": HASH,
        "bit=last": HASH,
        "truncate=middle": ("truncated", "(optimizer)"),
    },
    "fsdp": {"bit": HASH, "moment": NO_MOMENT},
}
#: Enough for one handover, even if its requests are slow to arrive.
HANDOVER_STEPS = 30


def aborts(fleet: TrainingFleet, run: Run, damage: str, named: tuple[str, ...]) -> None:
    handover = fleet.handover(run, [1])
    handover.describe()
    chunks = -(-sum(handover.reports[1].state_bytes.values()) // CHUNK_BYTES)
    numbers = {"middle": str(chunks // 2), "last": str(chunks - 1)}
    word, _, at = damage.partition("=")
    assert chunks >= 3 or not at
    handover.damage = f"{word}={numbers.get(at, at)}" if at else word
    handover.then = run.held + handover.lead_steps + 3
    for act in (handover.specialise, handover.open, handover.join):
        act()
    report = handover.cut()
    handover.end()
    assert (report.outcome, report.epoch) == ("abort", 0), (damage, report)
    assert any(all(part in line for part in named) for line in report.found), (damage, report.found)
    assert report.reason


@pytest.mark.parametrize("kind", ["ddp", *in_rotation("wide", "fsdp")])
def test_each_damage_is_found_and_then_a_swap_succeeds(trained: TrainingFleet, kind: str) -> None:
    run = trained.start(Job(kind, steps=HANDOVER_STEPS * (len(DAMAGE[kind]) + 1)))
    for damage, named in DAMAGE[kind].items():
        aborts(trained, run, damage, named)
    report = trained.handover(run, [1]).swap()
    assert (report.outcome, report.epoch) == ("commit", 1), (report, run.logs())
    assert_same(run, run.finish(), trained.control(run.job))


@pytest.mark.rotating
def test_the_script_refuses_the_state(trained: TrainingFleet) -> None:
    run = trained.start(Job("stubborn"))
    aborts(trained, run, "", ("cannot load the received state: AssertionError: not in this room",))
    assert_same(run, run.finish(), trained.control(run.job))
