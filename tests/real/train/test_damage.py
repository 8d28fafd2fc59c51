"""Any damage to a transfer is detected and named before the commit, and training is unaffected."""

import pytest

from gridagent.train.transport.pieces import CHUNK_BYTES
from support.fleets.fleet import Job, TrainingFleet, assert_same
from support.marks import in_rotation

WIDE = Job("wide", steps=24)

#: damage -> job, what must be named in `found`
DAMAGE = {
    "bit=0": (WIDE, ("does not match the source's hash",)),
    "truncate=middle": (WIDE, ("truncated", "(optimizer)")),
    "manifest": (Job("ddp"), ("model/0.weight", "in the manifest")),
    "moment": (Job("ddp"), ("optimizer/0/exp_avg (optimizer)", "not in the manifest")),
    "buffer": (Job("ddp"), ("model/mask (buffers)", "not in the manifest")),
    "rng": (Job("ddp"), ("rng: received digest",)),
    "nan": (Job("ddp"), ("model/0.weight (parameters)", "NaN")),
}
SHARDED = {"moment": (Job("fsdp"), ("optimizer/0/exp_avg (optimizer)", "not in the manifest"))}
MORE = {
    "bit=middle": ("bit=middle", *DAMAGE["bit=0"]),
    "bit=last": ("bit=last", *DAMAGE["bit=0"]),
    "fsdp-bit": ("bit", Job("fsdp"), ("does not match the source's hash",)),
}


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("damage", "job", "named"),
    [
        *((damage, *rest) for damage, rest in [*DAMAGE.items(), *SHARDED.items()]),
        ("", Job("stubborn"), ("cannot load the received state: AssertionError: not in this room",)),
        *in_rotation(*MORE.values()),
    ],
    ids=[*DAMAGE, *(f"fsdp-{damage}" for damage in SHARDED), "the-script-refuses", *MORE],
)
def test_damage_is_found(trained: TrainingFleet, damage: str, job: Job, named: tuple[str, ...]) -> None:
    run = trained.start(job)
    handover = trained.handover(run, [1])
    handover.describe()
    chunks = -(-sum(handover.reports[1].state_bytes.values()) // CHUNK_BYTES)
    assert chunks >= 3 or job != WIDE
    numbers = {"middle": str(chunks // 2), "last": str(chunks - 1)}
    word, _, at = damage.partition("=")
    handover.damage = f"{word}={numbers.get(at, at)}" if at else word
    for act in (handover.specialise, handover.open, handover.join):
        act()
    report = handover.cut()
    handover.end()
    assert (report.outcome, report.epoch) == ("abort", 0), report
    assert any(all(part in line for part in named) for line in report.found), report.found
    assert report.reason
    assert_same(run, run.finish(), trained.control(run.job))
