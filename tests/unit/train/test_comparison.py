"""The verdict of shadow steps, and the ranks that wait for each other in different collectives."""

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from gridagent.train.collectives.mismatch import MEETING, Waiting, deadlock
from gridagent.train.proof.comparison import Observation, Pass, PendingMark, distance, judge, without_repeat

VALUES = torch.randn(1000, generator=torch.Generator().manual_seed(0))


def mark(tensor):
    return PendingMark(tensor).finish()


def steps(ours, **more):
    return Pass(
        7,
        2,
        [
            Observation(7, "loss", mark(VALUES), mark(VALUES)),
            Observation(8, "weight", mark(VALUES), mark(ours)),
        ],
        **more,
    )


def shaken(seed, by=1e-6):
    return VALUES * (1 + by * torch.randn(1000, generator=torch.Generator().manual_seed(seed)))


@given(st.sampled_from([torch.float32, torch.bfloat16, torch.int64]), st.integers(1, 5000), st.data())
def test_any_flipped_bit_changes_a_mark(dtype, size, data):
    tensor = (torch.arange(size) % 97).to(dtype)
    flipped = tensor.clone()
    flipped.view(torch.uint8)[data.draw(st.integers(0, tensor.nbytes - 1))] ^= 1 << data.draw(
        st.integers(0, 7)
    )
    assert mark(tensor) == mark(tensor.clone())
    assert mark(tensor).digest != mark(flipped).digest


@pytest.mark.parametrize(
    ("first", "repeats", "verdict"),
    [
        (steps(VALUES), [], "identical"),
        (steps(shaken(1)), [steps(shaken(2))], "noise"),
        (steps(shaken(1)), [steps(shaken(1))], "differs"),  # however slight: the spare is deterministic
        (steps(shaken(1)), [], "differs"),
        (steps(shaken(1) * 1.01), [steps(shaken(2) * 1.01)], "differs"),
        (steps(shaken(1, 1.0)), [steps(shaken(2, 1.0))], "not-checked"),
        (steps(VALUES, diverged="it calls a barrier"), [], "differs"),
    ],
)
def test_verdicts(first, repeats, verdict):
    assert judge(first, repeats).verdict == verdict


def test_a_difference_names_its_first_step_and_tensor_and_a_spare_that_contradicts_itself():
    proof = judge(steps(VALUES * 2), [steps(VALUES)])
    assert (proof.verdict, proof.step, proof.tensor, proof.spare_erred) == ("differs", 8, "weight", True)
    assert not judge(steps(VALUES * 2, same_random=False), []).arithmetic


def waits(method, line, members=(0, 1, 2)):
    return Waiting(9, f"train.py:{line}", (((str(members), members[0], len(members)), method),))


def test_ranks_in_different_collectives_are_named_with_their_lines():
    text = deadlock({0: waits(MEETING, 30), 1: waits("barrier", 12), 2: waits(MEETING, 30)})
    assert (
        "rank 1 in barrier at train.py:12, in step 9; ranks 0, 2 in the end of its step at train.py:30"
        in text
    )


def test_a_collective_that_has_all_its_members_is_only_slow():
    assert not deadlock(
        {0: waits("allreduce", 5, (0, 1)), 1: waits("allreduce", 5, (0, 1)), 2: waits("barrier", 7)}
    )
    assert not deadlock({0: waits("send", 5), 1: waits("recv", 6), 2: waits("barrier", 7)})


def queues(*methods, known=0):
    """A rank that has given its device these collectives, and has seen the first `known` complete."""
    return Waiting(9, "train.py:5", (), ((("0", 0, 2), len(methods), list(enumerate(methods, 1))[known:]),))


def test_collectives_of_the_device_are_judged_by_their_order():
    text = deadlock(
        {0: queues("allgather", "broadcast"), 1: queues("allgather", "allreduce", "send", known=1)}
    )
    assert "rank 0 in broadcast at train.py:5, in step 9; rank 1 in allreduce at" in text


@given(st.lists(st.sampled_from(["allreduce", "broadcast"]), min_size=1), st.data())
def test_a_rank_that_is_only_behind_is_in_no_deadlock(methods, data):
    counts = [data.draw(st.integers(0, len(methods))) for _ in range(2)]
    known = [data.draw(st.integers(0, min(counts))) for _ in range(2)]
    assert not deadlock({rank: queues(*methods[: counts[rank]], known=known[rank]) for rank in range(2)})


def test_the_noise_of_scaled_half_precision_gradients_is_measured():
    assert distance(*(mark((shaken(seed, 1e-3) * 8192).half()) for seed in (1, 2))) < 0.01


@pytest.mark.parametrize(
    ("first", "verdict"),
    [
        (steps(shaken(1)), "not-checked"),
        (steps(shaken(1, by=0.5)), "differs"),
        (steps(shaken(1), same_random=False), "differs"),
    ],
)
def test_a_slight_difference_that_could_not_be_repeated_accuses_nothing(first, verdict):
    assert without_repeat(judge(first, []), first).verdict == verdict
