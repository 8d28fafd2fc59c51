"""The five sentences that open a report, for incidents that were handled, unhandled or have failed."""

import pytest

from gridagent.common.journal import Record
from gridctl.history.report.derive import report
from gridctl.history.report.source import Source

T0 = 1_800_000_000.0
CHAIN = {"actor": "test", "prev": "", "hash": ""}
#: Records before 0.3.0 have these texts in place of a topic.
EXIT = "how it ended: "
ENDED = "the processes of that job run have exited"
RESUMED = "the job is training again"
REPLACED = "all ranks from this node have a process again; the job is stalled waiting for other ranks"


def opened(kind, state="open", title="a title"):
    return "incident", {"state": state, "kind": kind, "title": title, "node": "n2", "job": "lm"}


def closed(topic):
    kind, data = opened("rank_died", "closed", "in other words")
    return kind, {**data, "topic": topic}


def found(kind, *why):
    return "finding", {"type": "finding", "kind": kind, "device": "node", "why": list(why)}


def ladder(event, **more):
    return "note", {"text": "", "ladder": {"event": event, **more}}


DEAD = [opened("rank_died"), found("rank_died", "it has exited")]
KILLED = [*DEAD, ("note", {"text": f"{EXIT}rank 1 on n2: killed by SIGKILL"})]
RAISED = ladder(
    "trouble", trouble={"kind": "exception", "text": "rank 0 on n1: KeyError", "since_unix_s": T0}
)
DIED = "job lm died after step 9: no rank is left. Rank 1 on n2 ended first, at noon: OSError"


@pytest.mark.parametrize(
    ("story", "expected"),
    [
        (KILLED, ["SIGKILL", "does not show it training again", "no run", "unknown", "brought back"]),
        ([*DEAD, opened("rank_died", "closed", f"lm: {ENDED}")], ["exception unknown", "processes ended"]),
        ([*DEAD, opened("rank_died", "closed", f"lm: {RESUMED}")], ["n2", "for an unknown time", "closed"]),
        ([*DEAD, opened("rank_died", "closed", "lm: the job has ended")], ["", "processes ended"]),
        ([*DEAD, opened("rank_died", "closed", f"lm: {REPLACED}")], ["", "ranks of other nodes"]),
        ([*DEAD, opened("rank_died", "closed", "the whole job has died: see i-2")], ["", "lm died"]),
        ([*DEAD, opened("ecc_dbe", "open", "ecc_dbe on n2; job lm died")], ["", "lm died"]),
        ([*DEAD, ("note", {"text": "rank 1 got SIGKILL", "topic": "rank-exit"})], ["SIGKILL"]),
        ([*DEAD, closed("job-ended")], ["", "processes ended"]),
        ([*DEAD, closed("job-resumed")], ["", "for an unknown time"]),
        ([*DEAD, closed("ranks-replaced")], ["", "ranks of other nodes"]),
        ([*DEAD, closed("job-died")], ["", "lm died"]),
        ([opened("job_failed"), RAISED, ladder("gave-up")], ["a title", "does not show", "gave up"]),
        ([*DEAD, RAISED, ladder("recovered", stalled_s=41.0)], ["KeyError", "for 41 s", "", "at least 41 s"]),
        ([*DEAD, RAISED, ladder("recovered", stalled_s=4.0), RAISED], ["", "does not show", "", "unknown"]),
        ([*DEAD, RAISED, ladder("failed-again", stalled_s=4.0)], ["", "failed again before it had made"]),
        ([opened("job_died"), found("job_died", DIED, "", "no checkpoint")], ["OSError", "died; no check"]),
        ([opened("rank_silent"), found("rank_silent", "silent")], ["n2 stopped answering", "stalled"]),
        ([opened("ecc_dbe"), found("ecc_dbe", "Xid 48")], ["Xid 48", "unknown", "no run", "unknown", "open"]),
        ([opened("manual")], ["nothing, as far as", "unknown"]),
        ([opened("a kind of a later version"), ("note", {"ladder": 7})], ["a title", "unknown"]),
    ],
)
def test_the_opening_says_what_the_journal_says_and_no_more(story, expected):
    records = [
        Record(seq=at, t_unix_s=T0 + at, kind=kind, data={**data, "incident": "i-1"}, **CHAIN)
        for at, (kind, data) in enumerate(story)
    ]
    empty = {"around": [], "earlier": [], "merged": [], "facts": {}}
    summary = report(Source(incident="i-1", records=records, from_unix_s=T0, to_unix_s=T0, **empty)).summary
    assert [line.partition(":")[0] for line in summary] == ["What failed", "Effect", "Done", "Cost", "Left"]
    for sentence, words in zip(summary, expected, strict=False):
        assert words in sentence
