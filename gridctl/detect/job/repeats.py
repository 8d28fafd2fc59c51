"""Tell from a job's earlier faults whether its script is at fault, a node, or an outage. Pure."""

from collections.abc import Sequence
from itertools import pairwise

from msgspec.structs import replace

from gridagent.common.backoff import backoff_s
from gridctl.model.recovery.ladder import Fault

#: After this long with progress, an error is taken for a passing one, and tried again.
_PASSING_S = 3600.0
_FAILURES_WITHOUT_PROGRESS = 3
#: A killed rank may not have reported its last steps.
_SAME_STEP_SLACK = 1
#: These say nothing about the script.
_OUTSIDE = ("lost", "stopped", "interrupted", "device", "storage", "network")
#: The pause before an attempt doubles with each failure that has brought no progress.
_PAUSE_S_MIN, _PAUSE_S_MAX = 2.0, 45.0
#: After this long without progress, the scheduler gets the job back, and may find it other nodes.
OUTAGE_S = 900.0
#: An error of a device that the script may cause too is tried this often, in a job that has never trained.
_UNKNOWN_FAILURES_MAX = 4
_CRASHES = ("signal", "device", "stopped")
#: A node is blamed once its run of crashes would be this unlikely among equal nodes.
_CHANCE, _CRASHES_MIN, _CRASHES_S = 0.005, 3, 86_400.0


def script_failure(fault: Fault, earlier: Sequence[Fault]) -> tuple[str, Fault] | None:
    """Return why trying again will not help, and the first such failure. `earlier`: oldest first."""
    if fault.kind == "device":
        return _follows_script(fault, earlier)
    if not _may_be_scripts(fault):
        return None
    own = [found for found in earlier if _may_be_scripts(found) and _counts_for(fault, found)]
    reached = _with_steps_since(fault, own[-1], earlier) if own else fault
    if fault.kind == "out_of_memory" and not _has_passed(reached, own[-1] if own else None):
        return "it is out of memory", fault
    if own and fault.signature and fault.signature == own[-1].signature and not _has_passed(reached, own[-1]):
        return "the same exception came twice", own[-1]
    last = [*own, fault][-_FAILURES_WITHOUT_PROGRESS:]
    # An attempt's last checkpoint may be noticed only after its failure. And the node that has seen it may
    # be lost since, so that only an earlier fault knows of it.
    named_unix_s = max(found.new_checkpoint_unix_s or 0.0 for found in (*earlier, fault))
    saved = {
        "checkpoint_unix_s": max(found.checkpoint_unix_s for found in (*earlier, fault)),
        "new_checkpoint_unix_s": None if fault.new_checkpoint_unix_s is None else named_unix_s,
    }
    known = [replace(_with_steps_since(found, before, earlier), **saved) for before, found in pairwise(last)]
    since_first = (found for found in earlier if found.since_unix_s > last[0].since_unix_s)
    has_progressed = any(map(Fault.has_progressed, known, last)) or any(map(_may_hide_progress, since_first))
    if len(last) == _FAILURES_WITHOUT_PROGRESS and not has_progressed:
        return f"it failed {len(last)} times without progress", last[0]
    return None


def _with_steps_since(fault: Fault, before: Fault, earlier: Sequence[Fault]) -> Fault:
    """Return the fault with the furthest step since `before`. One in a start-up knows of no step."""
    between = (one for one in earlier if before.since_unix_s < one.since_unix_s < fault.since_unix_s)
    return replace(fault, step=max([fault.step, *(one.step for one in between)]))


def _may_hide_progress(fault: Fault) -> bool:
    """Return whether a lost node may have been the only one to know what a long attempt has saved."""
    return fault.kind == "lost" and fault.step < 0 and fault.has_run_long


def _may_be_scripts(fault: Fault) -> bool:
    return fault.kind not in _OUTSIDE and not fault.is_suspicion


def hang_repeats(hang: Fault, earlier: Sequence[Fault]) -> int:
    """Return how often the job was restarted from the same stacks before."""
    return sum(one.kind == "hang" and one.place == hang.place for one in earlier)


def _counts_for(fault: Fault, before: Fault) -> bool:
    """Return whether an earlier failure says anything of this one. At a higher level it may be ours.

    Kills may all be for the script's memory, but they say nothing of its errors, nor these of them.
    Nor does a kill follow from the script if the job has outlived that step before.
    """
    if fault.is_kill and before.is_kill and 0 < fault.step < before.step - _SAME_STEP_SLACK:
        return False
    is_alike = (before.kind, before.signature, before.status) == (
        fault.kind,
        fault.signature,
        fault.status,
    )
    return is_alike or (before.level, before.is_kill) == (fault.level, fault.is_kill)


def _follows_script(fault: Fault, earlier: Sequence[Fault]) -> tuple[str, Fault] | None:
    """A device's error that a bug can cause too is the script's once it has come on several nodes."""
    same = [one for one in in_a_row(fault, earlier) if one.signature and one.signature == fault.signature]
    nodes = list(dict.fromkeys(one.node for one in same))
    if len(nodes) > 1 and not fault.is_shared:
        return f"the same error has followed it from {nodes[0]} to {nodes[-1]}", same[0]
    if len(same) > 1 and fault.is_shared and not any(one.has_trained for one in (*earlier, fault)):
        return "the same error came twice on several nodes, before it ever trained", same[0]
    return None


def in_a_row(fault: Fault, earlier: Sequence[Fault]) -> list[Fault]:
    """Return the fault, after those since which the job has made no progress."""
    row = [fault]
    for before in reversed(earlier):
        if row[0].has_progressed(before):
            break
        row.insert(0, before)
    return row


def pause_s(fault: Fault, earlier: Sequence[Fault]) -> float:
    """Return how long to wait before the next attempt."""
    failures = len(in_a_row(fault, earlier))
    if failures < 2 or fault.kind in ("lost", "stopped", "interrupted", "hang"):
        return 0.0
    return backoff_s(failures - 1, _PAUSE_S_MIN, _PAUSE_S_MAX)


def failing_since_unix_s(fault: Fault, earlier: Sequence[Fault]) -> float | None:
    """Return since when the job has kept failing in a way that a node may cause; None if it has not."""
    if fault.kind in ("lost", "stopped", "interrupted", "storage", "out_of_memory"):
        return None
    if verdict := script_failure(fault, earlier):
        return verdict[1].since_unix_s
    row = in_a_row(fault, earlier)
    # Two kills in a row are most often somebody's, and a live recovery should not wait for a test then.
    return row[0].since_unix_s if len(row) >= (3 if fault.kind == "signal" else 2) else None


def is_unknown(fault: Fault, earlier: Sequence[Fault]) -> bool:
    """Return whether to stop trying an error for which no other node could tell script from device."""
    row = in_a_row(fault, earlier)
    is_ambiguous = fault.kind == "device" and bool(fault.signature)
    has_trained = any(one.has_trained for one in (*earlier, fault))
    return is_ambiguous and len(row) >= _UNKNOWN_FAILURES_MAX and not has_trained


def has_outlasted(fault: Fault, earlier: Sequence[Fault]) -> bool:
    """Return whether a fault outside the script has kept the job from progress for `OUTAGE_S`."""
    own = [one for one in in_a_row(fault, earlier) if one.is_outage or one.kind == "device"]
    return fault in own and fault.since_unix_s - own[0].since_unix_s > OUTAGE_S


def node_to_doubt(fault: Fault, earlier: Sequence[Fault], first: Fault) -> str:
    """Return the node without which to try once more before the script is blamed; "" for none.

    `first` is the first of the failures that would be blamed on it.
    """
    since = [one for one in (*earlier, fault) if one.since_unix_s >= first.since_unix_s]
    was_due = bool(earlier) and script_failure(earlier[-1], earlier[:-1]) is not None
    is_of_one_node = {one.node for one in since} == {fault.node} and not fault.is_shared
    return fault.node if is_of_one_node and not was_due and fault.kind != "out_of_memory" else ""


def _has_passed(fault: Fault, before: Fault | None) -> bool:
    if before is None:
        return fault.ran_s > _PASSING_S and (fault.step > 0 or fault.checkpoint_unix_s > 0)
    return fault.since_unix_s - before.since_unix_s > _PASSING_S and fault.has_progressed(before)


def crashes_in_a_row(fault: Fault, earlier: Sequence[Fault], nodes: int) -> int:
    """Return how often ranks have just crashed on the fault's node, if that is no chance; else 0.

    A rank that crashed on another node before takes its bug along, and no node is blamed for it.
    """
    recent = [
        t
        for t in (*earlier, fault)
        if t.kind in _CRASHES and fault.since_unix_s - t.since_unix_s < _CRASHES_S
    ]
    row = recent[next((at + 1 for at in reversed(range(len(recent))) if recent[at].node != fault.node), 0) :]
    travels = len({t.rank for t in recent[-len(row) - 1 :]}) == 1 and len(recent) > len(row)
    if fault.kind not in _CRASHES or travels or fault.is_shared:
        return 0
    if sum(found.kind == "device" for found in row) > 1:
        return len(row)
    return len(row) if len(row) >= _CRASHES_MIN and (1 / max(nodes, 1)) ** (len(row) - 1) <= _CHANCE else 0
