"""A fault counts as recovered only while the job's later troubles do not disprove it."""

import pytest

from gridctl.journal.handling import Handling
from gridctl.model.records import Note
from gridctl.model.runs import Incident

INCIDENT = Incident(id="i", kind="job_failed", state="open", title="", node="n1", job="lm", opened_unix_s=0.0)


def raised(step: int) -> dict:
    trouble = {"kind": "exception", "text": "KeyError", "signature": "k", "since_unix_s": 1.0, "step": step}
    return {"event": "trouble", "trouble": trouble}


@pytest.mark.parametrize(("third_step", "outcome"), [(50, "failed-again"), (90, "recovered")])
def test_a_recovery_that_was_cut_short_shares_the_outcome_of_the_next(third_step, outcome):
    events = [raised(50), {"event": "failed-again", "rung": "snapshot"}]
    events += [raised(50), {"event": "recovered", "rung": "restart"}, raised(third_step)]
    handling = Handling()
    for t_unix_s, event in enumerate(events):
        handling.take(Note(incident="i", job="lm", ladder=event), t_unix_s, INCIDENT)
    assert [one.entry().outcome for one in handling.recoveries[:2]] == [outcome, outcome]
