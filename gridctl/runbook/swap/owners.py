"""A spare runs a rank's code, so it must be a process of the same user. Pure."""

from collections.abc import Iterator
from typing import Any

from gridagent.wire import Blocker, Owner, plain, uid_in
from gridctl.model.fleet import Rank, Spare


def owner_blockers(rank: Rank, spare: Spare) -> Iterator[Blocker]:
    """Yield a blocker unless the spare has the rank's rights."""
    if not spare.seat.pool and (why := _difference(rank, spare)):  # the pool starts one as the rank's user
        yield Blocker(code="other-user", text=f"the spare on {spare.node} {why}", fatal=True)


def park_args(gpus: list[int], owner: Owner | None) -> dict[str, Any]:
    """Return the args of `spare.park` for one spare in the place of a process of this owner."""
    return {"count": 1, "gpus": gpus, **({"owner": plain(owner)} if owner and owner.guest else {})}


def _difference(rank: Rank, spare: Spare) -> str:
    ours, theirs = rank.owner, spare.owner
    # The spare's user is not named: whoever reads the plan may be limited to another tenant.
    other = f"runs as another user than {rank.job}: run `gridagent park` as {ours or 'the user of the job'}"
    if uid_in(rank.job) is None and not (theirs and theirs.guest):
        # The agent's account may have another number on each node, and other groups in a service.
        same = not (ours and theirs) or ours.uid == theirs.uid or "" != ours.user == theirs.user
        return "" if same else other
    if ours is None or theirs is None or ours.uid != theirs.uid:
        return other
    if ours.guest != theirs.guest:
        return f"has an agent that runs as another user than that of {rank.node}: run both as root"
    if not ours.has_rights_of(theirs):
        return (
            f"has {_groups(theirs)}, and rank {rank.rank} has {_groups(ours)}: park it as the job was started"
        )
    return ""


def _groups(owner: Owner) -> str:
    return f"gid {owner.gid} and groups [{', '.join(map(str, owner.groups))}]"
