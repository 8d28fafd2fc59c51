"""The step and the loss that are read from a plain loop's output."""

import random

import pytest

from gridctl.client.printed_progress import read_line, with_lines
from gridctl.common.job_progress import CONTINUED, JobProgress, Mark


@pytest.mark.parametrize(
    ("line", "printed"),
    [
        ("step 120 loss 0.53", (120, 0.53)),
        ("iter 10: loss 2.3012, time 812.11ms, mfu 3.10%", (10, 2.3012)),
        ("step 2000: train loss 1.7640, val loss 1.8925", (2000, 1.764)),
        ("step 00010/21400 (0.05%) | loss: 8.125 | dt: 1.2", (10, 8.125)),
        ("[rank0]: INFO - step:  30  loss:  7.1  memory: 1.2GiB", (30, 7.1)),
        ('{"global_step": 7, "train/loss": 1e-3}', (7, 0.001)),
        ("Epoch [1/5], Step [100/600], Loss: 0.2500", (100, 0.25)),
        ("loss=tensor(0.5000, grad_fn=<Mean>) step=12,500", (12500, 0.5)),
        ("{'loss': '5.217', 'grad_norm': '1.969', 'epoch': '0.48'}", (None, 5.217)),
        ("Train Epoch: 1 [640/60000 (1%)]  Loss: 1.25", (None, 1.25)),
        ("step_time 3 loss 0.5, 0.31 s/step 4", (None, 0.5)),
        ("time per step: 0.31 loss 0.5", (None, 0.5)),
        ("100%|####| 150/150 [00:15<00:00, 9.8it/s, loss=0.00667]", (150, 0.00667)),
        ("step 100 val loss 0.4", None),
        ("step 100 eval_loss 0.4", None),
        ("Test set: Average loss: 0.0312", None),
        ("saved the best model, loss 0.2", None),
        ("step 5 aux_loss 0.4 loss_scale 1.0", None),
        ("the loss information of step 3", None),
    ],
)
def test_a_line_gives_its_training_loss_or_nothing(line, printed) -> None:
    assert read_line(line) == printed


def test_the_curve_leaves_out_the_time_between_two_starts() -> None:
    again = Mark(kind=CONTINUED, t_unix_s=5000.0, ran_s=20.0, text="start 2 began")
    lines = [(1010.0, "step 1 loss 3.0"), (1011.0, "epoch's loss 9.0"), (5004.0, "step 2 loss 2.0")]
    found = with_lines(JobProgress(marks=[again]), 1000.0, lines)
    assert [(point.ran_s, point.step, point.loss) for point in found.curve] == [(10, 1, 3.0), (24, 2, 2.0)]
    assert (found.step, found.loss) == (2, 2.0)


def test_a_last_loss_that_is_not_finite_is_not_hidden_by_an_earlier_one() -> None:
    found = with_lines(JobProgress(), 0.0, [(1.0, "step 1 loss 3.0"), (2.0, "step 2 loss NaN")])
    assert (found.step, found.loss, found.no_loss, len(found.curve)) == (2, None, "nan", 1)


def test_any_text_is_read_without_an_error() -> None:
    chance = random.Random(0)
    words = [
        "step",
        "loss",
        "iter",
        " ",
        ":",
        "=",
        ",",
        ".",
        "e",
        "-",
        "1",
        "000",
        "9" * 400,
        "inf",
        "\u0131nf",
    ]
    lines = [(float(at), "".join(chance.choices(words, k=12))) for at in range(20_000)]
    curve = with_lines(JobProgress(), 0.0, lines).curve
    assert curve
    assert all(abs(point.loss) < float("inf") for point in curve)
