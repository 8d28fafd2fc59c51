"""The longer example of docs/train/own-loop.md stays bit-identical when a rank moves."""

import re
from pathlib import Path

import pytest

from support.fleets.fleet import Job, TrainingFleet, assert_same
from support.fleets.forkserver import JOBS

GUIDE = Path(__file__).parents[3] / "docs" / "examples/train_stateful.py"
SEED = "torch.manual_seed(100 + rank)"
LOOP = "    for batch in session.batches(loader):"


@pytest.mark.matrix
def test_the_guides_script(trained: TrainingFleet, tmp_path: Path) -> None:
    text = GUIDE.read_text()
    script = tmp_path / "train.py"
    # Two changes: pace the steps, and seed the generators that the script does not use but the digests cover.
    for line, changed in (
        (SEED, f"sys.path.append({str(JOBS)!r}); import record; record.seed(100 + rank)"),
        (LOOP, f"{LOOP}\n        record.before_step(session)"),
    ):
        text, found = re.subn(f"{re.escape(line)}.*", changed, text)
        assert found == 1
    script.write_text(text)
    run = trained.start(Job(script=str(script), steps=40))
    handover = trained.handover(run, [0])
    report = handover.swap()
    assert report.outcome == "commit", (report, run.logs())
    assert not handover.reports[0].blockers
    assert_same(run, run.finish(), trained.control(run.job))
