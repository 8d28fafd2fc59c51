"""Tell from a job's earlier troubles whether its script is at fault, or one of its nodes. Pure."""

from collections.abc import Sequence

from msgspec.structs import replace

from gridctl.model.recovery.ladder import Trouble

#: After this long with progress, an error is taken for a passing one, and tried again.
_PASSING_S = 3600.0
_FAILURES_WITHOUT_PROGRESS = 3
#: These say nothing about the script.
_OUTSIDE = ("lost", "stopped", "interrupted", "device")
_CRASHES = ("signal", "device", "stopped")
#: A node is blamed once its run of crashes would be this unlikely among equal nodes.
_CHANCE, _CRASHES_MIN, _CRASHES_S = 0.005, 3, 86_400.0


def script_failure(trouble: Trouble, earlier: Sequence[Trouble]) -> tuple[str, Trouble] | None:
    """Return why trying again will not help, and the first such failure. `earlier`: oldest first."""
    if trouble.kind in _OUTSIDE:
        return None
    own = [found for found in earlier if found.kind not in _OUTSIDE]
    if trouble.kind == "out_of_memory" and not _has_passed(trouble, own[-1] if own else None):
        return "it is out of memory", trouble
    if (
        own
        and trouble.signature
        and trouble.signature == own[-1].signature
        and not _has_passed(trouble, own[-1])
    ):
        return "the same exception came twice", own[-1]
    last = [*own, trouble][-_FAILURES_WITHOUT_PROGRESS:]
    # An attempt's last checkpoint may be noticed only after its failure.
    saved_unix_s = max(found.checkpoint_unix_s for found in last)
    known = [replace(found, checkpoint_unix_s=saved_unix_s) for found in last[1:]]
    has_progressed = any(map(Trouble.has_progressed, known, last))
    if len(last) == _FAILURES_WITHOUT_PROGRESS and not has_progressed:
        return f"it failed {len(last)} times without progress", last[0]
    return None


def _has_passed(trouble: Trouble, before: Trouble | None) -> bool:
    if before is None:
        return trouble.ran_s > _PASSING_S and (trouble.step > 0 or trouble.checkpoint_unix_s > 0)
    return trouble.since_unix_s - before.since_unix_s > _PASSING_S and trouble.has_progressed(before)


def crashes_in_a_row(trouble: Trouble, earlier: Sequence[Trouble], nodes: int) -> int:
    """Return how often ranks have just crashed on the trouble's node, if that is no chance; else 0.

    A rank that crashed on another node before takes its bug along, and no node is blamed for it.
    """
    recent = [
        t
        for t in (*earlier, trouble)
        if t.kind in _CRASHES and trouble.since_unix_s - t.since_unix_s < _CRASHES_S
    ]
    row = recent[
        next((at + 1 for at in reversed(range(len(recent))) if recent[at].node != trouble.node), 0) :
    ]
    travels = len({t.rank for t in recent[-len(row) - 1 :]}) == 1 and len(recent) > len(row)
    if trouble.kind not in _CRASHES or travels:
        return 0
    if sum(found.kind == "device" for found in row) > 1:
        return len(row)
    return len(row) if len(row) >= _CRASHES_MIN and (1 / max(nodes, 1)) ** (len(row) - 1) <= _CHANCE else 0
