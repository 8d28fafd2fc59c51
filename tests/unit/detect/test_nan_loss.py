"""A loss that is not finite is told apart from one that is not reported."""

import pytest

from gridctl.detect.job.nan_losses import NanLosses
from gridctl.rules.tables import builtin

#: By letter: as an agent reports a finite loss, none, NaN and infinity; as a recording may hold NaN.
REPORTS = {
    "f": {"loss": 2.0},
    "-": {"loss": None},
    "n": {"loss": None, "no_loss": "nan"},
    "i": {"loss": None, "no_loss": "inf"},
    "N": {"loss": float("nan")},
}


@pytest.mark.parametrize(
    ("losses", "findings"),
    [
        ("nnnnnnnn", 1),
        ("iii", 1),
        ("NNN", 1),
        ("fnnnn", 1),
        ("ffffnnnnnn", 1),
        ("ffff-----", 1),  # an older agent
        ("n---n---n---n", 1),
        ("--------", 0),
        ("nn", 0),
        ("nnfnnfff", 0),
        ("n----f----n----f", 0),
        ("nnnfffnnn", 2),
        ("nnnnn nnnnn", 2),  # started again
    ],
)
def test_findings(losses, findings):
    jobs = NanLosses(builtin().thresholds.progress.nan_steps)
    found = [
        finding.kind
        for run in losses.split()
        for step, letter in enumerate(run)
        for rank in range(3)
        for finding in jobs.feed(step, "n1", {"job": "lm", "rank": rank, "step": step, **REPORTS[letter]})
    ]
    assert found == ["numerical_corruption"] * findings
