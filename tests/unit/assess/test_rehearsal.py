"""A rehearsal says "identical" only if it has compared everything."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from gridagent.wire.rehearsal import FinalState, Trace, TracedStep
from gridctl.assess.rehearsal import (
    TrialOutcome,
    differs,
    judge,
    missing_settings,
    pause_s,
    plan_notes,
    verdict,
)
from gridctl.demo.rehearsal import Gpu, divide
from gridctl.errors import Refused
from gridctl.model.recovery.rehearsals import TRIALS, Combination, Rehearsal, TrialResult

RANKS, STEPS = 3, 6
PARTS = ("parameters", "optimizer", "rng/torch", "rng/python", "loader")
H100 = Combination("H100", "570.1", "2.13.0", "2.28.9")


def traces(loss: str = (0.5).hex(), other: str = "") -> list[Trace]:
    digests = {part: "b" if part == other else "a" for part in PARTS}
    return [
        Trace(rank, [TracedStep(step, 0, loss, 0.1) for step in range(STEPS)], FinalState(dict(digests), {}))
        for rank in range(RANKS)
    ]


def outcomes(**changed: list[Trace]) -> dict[str, TrialOutcome]:
    return {name: TrialOutcome(changed.get(name, traces()), RANKS, STEPS) for name in TRIALS}


def state(**changed: list[Trace]) -> str:
    return verdict([judge(TrialResult(name=name, state="done"), outcomes(**changed)) for name in TRIALS])[0]


@pytest.mark.parametrize("flaw", ["loss", "repeated", "digest", "no step", "no state"])
@given(
    st.sampled_from(list(TRIALS)),
    st.integers(0, RANKS - 1),
    st.integers(0, STEPS - 1),
    st.sampled_from(PARTS[:3]),
)
def test_no_single_flaw_passes(flaw: str, trial: str, rank: int, step: int, part: str) -> None:
    flawed, off = traces(), TracedStep(step, 1, math.nextafter(0.5, 1).hex(), 0.1)
    if flaw == "loss":
        flawed[rank].steps[step] = off
    elif flaw == "repeated":
        flawed.insert(0, Trace(rank, [off]))
    elif flaw == "digest":
        flawed[rank] = traces(other=part)[rank]
    elif flaw == "no step":
        del flawed[rank].steps[step]
    else:
        flawed[rank] = replace(flawed[rank], final=None)
    unknown = flaw.startswith("no ") or trial in ("baseline", "repeat")
    assert state(**{trial: flawed}) == ("inconclusive" if unknown else "failed")


@pytest.mark.parametrize("loss", ["", "nan", "inf"])
def test_equal_digests_without_losses_are_not_enough(loss: str) -> None:
    assert state(**dict.fromkeys(TRIALS, traces(loss))) == "inconclusive"


def test_a_generator_is_left_out_only_if_undisturbed_runs_show_it_unused() -> None:
    assert state() == state(baseline=traces(other="rng/python")) == "passed"
    assert state(swap=traces(other="rng/python")) == "failed"
    assert verdict([])[0] == "inconclusive"


def test_a_part_that_always_varies_does_not_excuse_another() -> None:
    assert state(repeat=traces(other="loader"), swap=traces(other="optimizer")) == "failed"


def test_settings_name_only_what_is_missing() -> None:
    assert missing_settings({"device": "cpu"}, outcomes()) == []
    unseeded = outcomes(repeat=traces((0.25).hex(), "rng/python"))
    assert missing_settings({}, unseeded)[0].startswith("random.seed")
    found = missing_settings({"device": "cuda", "deterministic": "True", "NCCL_PROTO": "LL"}, outcomes())
    assert [text.partition("=")[0] for text in found] == ["NCCL_ALGO", "CUBLAS_WORKSPACE_CONFIG"]


def test_the_pause_is_that_of_a_rank_that_stayed() -> None:
    steps = [TracedStep(step, int(step >= 2), "", 3.0 if step == 2 else 1.0) for step in range(STEPS)]
    assert pause_s([Trace(0, steps), Trace(1, [TracedStep(2, 1, "", 60.0), *steps[3:]])]) == 2.0
    assert pause_s(traces()) is None


def test_a_plan_has_a_note_unless_exactly_its_combination_has_passed() -> None:
    passed = Rehearsal(
        id="r", state="passed", nodes=[], ranks_per_node=8, steps=50, deadline_s=1, combinations=[H100]
    )
    assert (
        plan_notes([H100], [replace(passed, state="failed"), passed, replace(passed, state="stopped")]) == []
    )
    for field in H100.__struct_fields__:
        assert "no passing" in plan_notes([H100, replace(H100, **{field: "other"})], [passed])[0]
    assert "no passing" in plan_notes([H100], [replace(passed, state="inconclusive")])[0]
    assert "failed" in plan_notes([H100], [passed, replace(passed, state="failed")])[0]
    assert "one machine" in plan_notes([H100], [replace(passed, local="box")])[0]
    vague = [replace(H100, driver="")]
    assert "cannot tell" in plan_notes(vague, [replace(passed, combinations=vague)])[0]
    assert Combination.from_facts({"gpu": "H100", "device": "cpu", "torch": "2"}, "570") == Combination(
        torch="2"
    )


@pytest.mark.parametrize("count", [0, 2, 3, 4, 7, 8, 16])
def test_no_two_local_ranks_share_a_gpu(count: int) -> None:
    *staying, source, spare = divide([Gpu(str(n), "H100", 1 << 29, 80 << 30) for n in range(count)]).values()
    assert staying
    for last in (source, spare):
        used = [gpu for node in (*staying, last) for gpu in node]
        assert len(set(used)) == len(last) * (len(staying) + 1) >= min(count, 2)


@pytest.mark.parametrize(("used_gib", "why"), [([0], "too few"), ([0, 30, 0], "GPU 1 is not idle")])
def test_one_gpu_or_a_busy_one_is_refused(used_gib: list[int], why: str) -> None:
    with pytest.raises(Refused, match=why):
        divide([Gpu(str(n), "H100", gib << 30, 80 << 30) for n, gib in enumerate(used_gib)])


@pytest.mark.parametrize(
    "swap", [traces(other="parameters"), traces(other="rng/python"), traces((1.0).hex())]
)
def test_without_a_repeat_a_difference_is_neither_blamed_nor_excused(swap: list[Trace]) -> None:
    found = {name: outcome for name, outcome in outcomes(swap=swap).items() if name != "repeat"}
    assert [judge(TrialResult(name=name), found).identity for name in ("swap", "kill")] == ["unknown", "yes"]
    assert differs(found)
    assert not differs(outcomes())
