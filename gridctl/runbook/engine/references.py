"""References in the arguments of a call, resolved when it is made (`gridctl.model.plans.Call`). Pure."""

import hashlib
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import msgspec

from gridagent.wire import LaunchSpec, Member
from gridctl.model.plans import Plan

_canonical = msgspec.json.Encoder(order="deterministic").encode


class RankOverrides(msgspec.Struct, frozen=True, kw_only=True):
    """The launch fields that differ between the ranks of a job."""

    rank: int
    local_rank: int
    gpus: list[int]


def launch_reference(node: str, spec: LaunchSpec, other: RankOverrides | None = None) -> dict[str, Any]:
    """Return a reference to `spec`, refetched from `node` at call time and adapted to `other` if given."""
    reference = {"node": node, "job": spec.job, "rank": spec.rank, "sha256": launch_digest(spec)}
    return {"$launch": reference | ({"as": msgspec.to_builtins(other)} if other else {})}


def result_reference(step: str, index: int = 0) -> dict[str, Any]:
    """Return a reference to the result of an earlier call."""
    return {"$result": [step, index]}


def members_reference(*, short: bool = False) -> dict[str, Any]:
    """Return a reference to the plan's members: all, or those that a plain survivor must know."""
    return {"$members": "short" if short else "all"}


def member_lists(plan: Plan) -> dict[str, list[Any]]:
    """Return what each `members_reference` stands for."""
    key = key_sessions(plan.members, plan.chair)
    short = [member for member in plan.members if member.session in key]
    return {"all": msgspec.to_builtins(plan.members), "short": msgspec.to_builtins(short)}


def key_sessions(members: Iterable[Member], chair: Member | None) -> set[str]:
    """Return the sessions that do more than survive: coordinator, sources, donors, targets and adopters."""
    found = {m.session for m in members if m.role != "survivor" or m.adopts >= 0 or m.shares}
    return found | ({chair.session} if chair else set())


def launch_digest(spec: LaunchSpec) -> str:
    """Return the SHA-256 of the spec's JSON, with sorted keys."""
    return hashlib.sha256(_canonical(spec)).hexdigest()


def launches_in(value: Any) -> Iterator[dict[str, Any]]:
    """Yield all launch references in a call's arguments."""
    if isinstance(value, Mapping):
        if "$launch" in value:
            yield value["$launch"]
        else:
            for key, inner in value.items():
                if not _is_member_list(key, inner):
                    yield from launches_in(inner)
    elif isinstance(value, list):
        for inner in value:
            yield from launches_in(inner)


def _is_member_list(key: str, value: Any) -> bool:
    """Plans of earlier releases list all members in each call. Such a list is long and has no references."""
    return key == "members" and isinstance(value, list)


def resolve(
    value: Any,
    results: Mapping[str, list[Any]],
    launches: Mapping[str, Any],
    members: Mapping[str, list[Any]] = {},
) -> Any:
    """Return `value` with every reference replaced. `launches` maps a sha256 to a launch spec as a dict."""
    if isinstance(value, Mapping):
        if "$members" in value:
            return members[value["$members"]]
        if "$result" in value:
            step, index = value["$result"]
            return results[step][index]
        if "$launch" in value:
            launch = launches[value["$launch"]["sha256"]]
            return _started_as(launch, value["$launch"]["as"]) if "as" in value["$launch"] else launch
        return {
            key: inner if _is_member_list(key, inner) else resolve(inner, results, launches, members)
            for key, inner in value.items()
        }
    if isinstance(value, list):
        return [resolve(inner, results, launches, members) for inner in value]
    return value


def _started_as(launch: Mapping[str, Any], other: Mapping[str, Any]) -> dict[str, Any]:
    """Derive another rank's launch from this one. Both are a `LaunchSpec` as a dict."""
    env = launch.get("env", {})  # the wire leaves an empty one out
    rank, local_rank = other["rank"], other["local_rank"]
    own = {"RANK": rank, "ROLE_RANK": rank}
    by_slurm = env.get("SLURM_PROCID") == str(launch["rank"]) and "TORCHELASTIC_RUN_ID" not in env
    nodes = env.get("GROUP_WORLD_SIZE") or env.get("SLURM_NNODES", "")
    per_node = env.get("LOCAL_WORLD_SIZE", "")
    if per_node.isdecimal() or (nodes.isdecimal() and int(nodes)):
        # Launchers fill node after node, and Lightning computes the rank back from both numbers.
        size = int(per_node) if per_node.isdecimal() else launch["world_size"] // int(nodes)
        if size and launch["rank"] % size == launch.get("local_rank", 0):
            node_rank, local_rank = divmod(rank, size)
            own |= dict.fromkeys(("GROUP_RANK", "NODE_RANK", "SLURM_NODEID"), node_rank)
    own |= {"LOCAL_RANK": local_rank} | (
        {"SLURM_PROCID": rank, "SLURM_LOCALID": local_rank} if by_slurm else {}
    )
    env = {name: str(own.get(name, value)) for name, value in env.items()}
    return {**launch, **other, "local_rank": local_rank, "env": env}
