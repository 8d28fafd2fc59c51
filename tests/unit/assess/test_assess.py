import math

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridctl.assess.costs import BASE_RATE, Situation, base_rate, compare, priors

PRIOR = priors()


def test_costs_worked_example() -> None:
    """64 GPUs, a pause of half a second, a window in 10 h."""
    found = compare(
        Situation(
            job_gpus=64,
            spare_gpus=8,
            pause_s=0.5,
            defer_h=10,
            p_fault=0.5,
            p_fault_basis="Xid 48",
            recovery_h=2,
            usd_per_gpu_h=3,
        ),
        PRIOR,
    )
    pause_gpu_h = 64 * 0.5 / 3600
    assert found.now.gpu_h == pytest.approx(pause_gpu_h + 80)
    assert found.deferred.gpu_h == pytest.approx(0.5 * 2 * 64 + 0.5 * pause_gpu_h)
    assert found.now.usd == pytest.approx(3 * found.now.gpu_h)
    assert [part.basis for part in found.deferred.parts] == [
        "Xid 48",
        "estimate, with any wait and repeated steps",
    ]
    assert (found.cheaper, found.uncertain) == ("deferred", False)
    assert (
        compare(
            Situation(job_gpus=512, spare_gpus=8, pause_s=0.5, defer_h=10, p_fault=0.5, recovery_h=2), PRIOR
        ).cheaper
        == "now"
    )


def test_the_base_rate_is_used_and_named_when_nothing_is_known() -> None:
    found = compare(Situation(job_gpus=1024, spare_gpus=8, pause_s=0.5, defer_h=24), PRIOR)
    assert found.p_fault == pytest.approx(0.0039, rel=0.01)
    assert found.p_fault_basis.startswith(BASE_RATE)
    assert found.deferred.parts[0].basis.count(BASE_RATE) == 2
    assert found.now.usd is None
    repaired = compare(
        Situation(job_gpus=1024, spare_gpus=8, pause_s=0.5, defer_h=24, repaired_days_ago=2), PRIOR
    )
    assert repaired.p_fault == pytest.approx(10.7 * found.p_fault, rel=0.05)
    assert "after a repair" in repaired.p_fault_basis


def test_a_close_call_is_called_uncertain() -> None:
    """The range of the base rate spans both answers."""
    size = 192 / (base_rate(PRIOR, 24) * PRIOR.recovery.hours)
    found = compare(Situation(job_gpus=round(size), spare_gpus=8, pause_s=0, defer_h=24), PRIOR)
    assert found.uncertain


@pytest.mark.parametrize(
    "bad", [{"p_fault": 1.5}, {"pause_s": -1.0}, {"defer_h": math.nan}, {"job_gpus": -3}]
)
def test_impossible_numbers_are_refused(bad: dict[str, float]) -> None:
    good = Situation(job_gpus=8, spare_gpus=8, pause_s=1, defer_h=1)
    with pytest.raises(ValueError, match=r"probability|invalid cost input"):
        compare(msgspec.structs.replace(good, **bad), PRIOR)


SITUATIONS = st.builds(
    Situation,
    job_gpus=st.integers(0, 100_000),
    spare_gpus=st.integers(0, 64),
    pause_s=st.floats(0, 3600),
    defer_h=st.floats(0, 1000),
    nodes=st.integers(1, 100),
    p_fault=st.none() | st.floats(0, 1),
    recovery_h=st.none() | st.floats(0, 100),
    repaired_days_ago=st.none() | st.floats(0, 100),
    usd_per_gpu_h=st.none() | st.floats(0, 100),
)


@given(SITUATIONS)
def test_costs_match_a_reference_implementation(s: Situation) -> None:
    found = compare(s, PRIOR)
    p = s.p_fault
    if p is None:
        rate = 3.9 * (10.7 if s.repaired_days_ago is not None and s.repaired_days_ago <= 7 else 1)
        p = 1 - math.exp(-rate / 1000 / 24 * s.defer_h * s.nodes)
    recovery_h = 1.13 if s.recovery_h is None else s.recovery_h
    now = s.job_gpus * s.pause_s / 3600 + s.spare_gpus * s.defer_h
    later = p * recovery_h * s.job_gpus + (1 - p) * s.job_gpus * s.pause_s / 3600
    assert found.p_fault == pytest.approx(p, abs=1e-12)
    assert found.now.gpu_h == pytest.approx(now)
    assert found.deferred.gpu_h == pytest.approx(later, abs=1e-6)
    for cost in (found.now, found.deferred):
        assert cost.gpu_h == pytest.approx(math.fsum(part.gpu_h for part in cost.parts))
        assert (cost.usd is None) == (s.usd_per_gpu_h is None)
