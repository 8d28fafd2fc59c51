"""The codes by which readers of the journal tell notes and incident records apart.

Releases before 0.3.0 stored only a text. Nothing but this module reads those texts, and its copies of them
must stay as they were written, however the messages are worded now.
"""

import re

from gridctl.model.records import FindingRecord, IncidentRecord, Note, RecordData

#: Of a note: gridctl leaves the incident to a person.
OPERATOR_NEEDED = "operator-needed"
#: Of a note: nothing drives its `run` until a person resumes it.
RUN_INTERRUPTED = "run-interrupted"
#: Of a note: it gives the signal or exception of a dead rank.
RANK_EXIT = "rank-exit"
#: Of a note: its job has finished its first step after a restart, at the note's `t_unix_s`.
FIRST_STEP = "first-step"
#: Of a note: its job is back at the step that it had reached before a fault, at the note's `t_unix_s`.
REGAINED = "regained"
#: Of a note: its restarted script trains without having read a checkpoint of its own.
BEGAN_AGAIN = "began-again"
#: Of the record that closes a stall: the job trains again; has ended; waits for other nodes' ranks.
JOB_RESUMED = "job-resumed"
JOB_ENDED = "job-ended"
RANKS_REPLACED = "ranks-replaced"
#: Of an incident's record: the whole job has died of it, and another incident reports that.
JOB_DIED = "job-died"

_OLD_CLOSINGS = {
    "the job is training again": JOB_RESUMED,
    "the processes of that job run have exited": JOB_ENDED,
    "the job has ended": JOB_ENDED,
    "all ranks from this node have a process again; the job is stalled waiting for other ranks": (
        RANKS_REPLACED
    ),
}


def topic_of(record: RecordData) -> str:
    """Return one of the topics above, or "" if the record has none."""
    if record.topic is not None:
        return record.topic
    if isinstance(record, IncidentRecord):
        return _topic_of_old_title(str(getattr(record, "title", "")))  # an odd record may lack it
    text = str(record.text or "")
    if text.startswith("operator needed"):
        return OPERATOR_NEEDED
    if isinstance(record, Note) and text.startswith("how it ended: "):
        return RANK_EXIT
    if isinstance(record, Note) and record.run and " was interrupted" in text:
        return RUN_INTERRUPTED
    return ""


def _topic_of_old_title(title: str) -> str:
    if title.startswith("the whole job has died") or ("; job " in title and title.endswith(" died")):
        return JOB_DIED
    return next((topic for end, topic in _OLD_CLOSINGS.items() if title.endswith(end)), "")


def refusal_code_of(note: Note) -> str:
    """Return the code with which a rung of the ladder was refused, or "" if the note has none."""
    if code := (note.ladder or {}).get("code"):
        return str(code)
    old = re.search(r"\(([^()]*)\)\Z", note.text or "")
    return old[1] if old else ""


def lacks_of(record: IncidentRecord) -> list[str]:
    """Return the protections that a job lacks, given a record of an incident about their loss."""
    if record.lacks is not None:
        return record.lacks
    old = re.match(r"\S+ has no (.*?)\. ", str(record.title))
    return old[1].split(" and no ") if old else []


def job_of_loss(finding: FindingRecord) -> str:
    """Return the job that a finding about a spike or a non-finite loss concerns."""
    return finding.job or finding.why[0].removeprefix("the loss of ").partition(" ")[0]
