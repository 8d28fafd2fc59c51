"""Find what blocks a swap before it is confirmed. Pure.

A fatal `Blocker` makes the swap impossible; one that is not fatal makes it not bit-identical.
"""

from collections.abc import Callable, Iterator, Mapping
from operator import attrgetter

from msgspec.structs import replace

from gridagent.common.plural import plural
from gridagent.common.read_variables import may_be_read
from gridagent.wire import READ_BY_DRIVER, WIRE_VERSION, Blocker, LaunchSpec, NodeStatus, SessionReport
from gridctl.model.fleet import GIVEN_UP, Job, Node, Rank, Spare, join_names
from gridctl.model.policy import Policy
from gridctl.runbook import attestation
from gridctl.runbook.swap.owners import owner_blockers


def fatal(code: str, text: str) -> Blocker:
    """Return a blocker that makes the swap impossible."""
    return Blocker(code=code, text=text, fatal=True)


def node_blockers(node: Node, job: str, policy: Policy) -> Iterator[Blocker]:
    """Yield what forbids any action on a participating node, whatever its role."""
    status = node.status
    if not node.reachable or status is None:
        why = node.error or "no answer yet"
        yield fatal(
            "node-unreachable",
            f"{node.name} is unreachable ({why}). Its state is unknown, which is not the same as failed:"
            " no action is taken on it. Check its agent (`gridctl doctor`), then plan again",
        )
        return
    if status.wire != WIRE_VERSION:
        yield fatal(
            "version-skew",
            f"the agent of {node.name} uses protocol version {status.wire}, this controller"
            f" {WIRE_VERSION}: install matching versions",
        )
    if abs(node.skew_s) > policy.clock_skew_max_s:
        yield fatal(
            "clock-skew",
            f"the clock of {node.name} is {node.skew_s:+.1f} s off, the policy allows"
            f" {policy.clock_skew_max_s:g} s: fix its time synchronization",
        )
    if scope := next((scope for scope in status.frozen if scope in ("fleet", job)), ""):
        what = "the fleet" if scope == "fleet" else f"job {scope}"
        by = f" by {who}" if (who := status.frozen_by.get(scope)) else ""
        yield fatal("frozen", f"{what} is frozen on {node.name}{by}: run `gridctl thaw` once it is safe")


def job_blockers(job: Job) -> Iterator[Blocker]:
    """Yield what forbids a swap in a job. Every rank must be known and, unless the job stalls, training."""
    if job.quorum:  # it needs only some of its ranks: see `quorum/selection.py`
        return
    if job.state == "resuming":
        yield fatal("not-now", f"{job.name} is not training yet: run `gridctl checkpoint restore {job.name}`")
        return
    stalled = any(rank.state == "standing" for rank in job.ranks)
    present = {*job.absent, *(rank.rank for rank in job.ranks)}
    for missing in sorted(set(range(job.world_size)) - present):
        yield fatal(
            "node-unreachable",
            f"no agent reports rank {missing} of {job.name}: its node is unknown or unreachable;"
            " add it to fleet.toml or check its agent",
        )
    for rank in job.ranks:
        if rank.state == "unknown":
            yield fatal(
                "node-unreachable",
                f"rank {rank.rank} of {job.name} is on {rank.node}, which is unreachable (or just came back"
                " and is waiting for its processes): the rank's state is unknown",
            )
        elif stalled and rank.state in ("standing", *GIVEN_UP):
            continue
        elif stalled and rank.state == "training":
            yield fatal(
                "rank-silent",
                f"rank {rank.rank} of {job.name} on {rank.node} (process {rank.pid}) has not stalled like the"
                f" other ranks: it is reported as training in step {rank.step}. If this persists, its process"
                " is stopped or hung: resume it, or kill it"
                f" (`gridctl recover fence {rank.node}`), then plan again",
            )
        elif rank.state != "training":
            yield fatal(
                "rank-silent" if rank.state == "lost" else "nothing-to-move",
                f"rank {rank.rank} of {job.name} on {rank.node} is {rank.state}; a live handover requires all"
                " ranks to be training",
            )


def spare_blockers(
    source: NodeStatus, gpus: int, spare: Spare, node: Node, policy: Policy
) -> Iterator[Blocker]:
    """Yield what forbids moving a rank with `gpus` devices from the source node to this spare."""
    status = node.status
    if status is None or not node.reachable:
        yield fatal("node-unreachable", f"the spare's node {node.name} is unreachable: its state is unknown")
        return
    yield from attestation.blockers([node], policy)
    same_serial = bool(status.serial) and status.serial == source.serial
    if node.name == source.node or same_serial:
        why = f"both report chassis serial {status.serial}" if same_serial else "it is the source node"
        yield fatal(
            "same-host",
            f"the spare on {node.name} is on the same machine as {source.node} ({why}): a swap would change"
            " nothing; park a spare on another machine",
        )
    if status.quarantined:
        yield fatal(
            "spare-quarantined",
            f"{node.name} is quarantined: its spare cannot be used until"
            f" `gridctl quarantine return {node.name}`",
        )
    elif status.cordoned:
        who = status.cordon_owner or "somebody"
        lift = f"run `gridctl uncordon {node.name}`" if who == "gridctl" else f"ask {who}"
        yield fatal(
            "spare-quarantined",
            f"{node.name} is cordoned by {who} ({status.cordon_reason or 'no reason'}): once it is healthy,"
            f" {lift}, or park a spare elsewhere",
        )
    if own := spare.seat.gpu:
        for rank in status.ranks:
            if rank.connected and rank.seat.gpu and rank.seat.gpu.uuid == own.uuid:
                yield fatal(
                    "spare-size",
                    f"the spare on {node.name} shares its GPU with rank {rank.rank} of {rank.job}: park it"
                    " on a free one (`gridagent park --gpu N`)",
                )
    elif len(spare.gpus) != gpus:
        yield fatal(
            "spare-size",
            f"the spare on {node.name} has {plural(len(spare.gpus), 'GPU')}, the rank uses {gpus}: park a"
            " matching spare",
        )
    yield from _mismatch_blockers(source, status, policy)


def why_unfit(spare: Spare, node: Node, policy: Policy, barred: str) -> str:
    """Return why a parked spare fits no job, by the checks of a plan. `barred` is its `Place.barred`."""
    if node.status is None:
        return ""
    # A job whose ranks run on a node just like this one is refused for no reason of its own.
    twin = replace(node.status, node="", serial="")
    found = [*node_blockers(node, "", policy), *spare_blockers(twin, len(spare.gpus), spare, node, policy)]
    return next((blocker.text for blocker in found if blocker.fatal), barred)


def why_outside_container(rank: Rank, spare: Spare) -> str:
    """Return why the spare would not run in the rank's image, or ""."""
    if not rank.seat.container or (spare.seat.container and not spare.seat.pool):
        return ""
    if not spare.seat.pool:
        return (
            f"{rank.job} runs in a container, and the spare on {spare.node} does not: give the job spares of"
            " its own with --spares, or park one in its image"
        )
    if rank.seat.container == "around" and rank.seat.program:
        return ""
    return (
        f"{rank.job} runs in a container that the pool on {spare.node} cannot start: give the job spares of"
        " its own with --spares, or put `gridagent exec` in front of the container's command"
    )


def placement_blockers(rank: Rank, spare: Spare, *, mig: bool = False) -> Iterator[Blocker]:
    """Yield blockers for another job's spare or a fractional GPU. `mig`: a driver reports MIG on either."""
    if foreign := list(owner_blockers(rank, spare)):
        yield from foreign
    elif (job := spare.seat.slot_of or spare.seat.lent_to) not in ("", rank.job):
        yield fatal("spare-barred", f"the spare on {spare.node} belongs to job {job}, not to {rank.job}")
    elif (pod := rank.seat.pod) and not (
        spare.seat.slot_of and spare.seat.pod and spare.seat.pod.namespace == pod.namespace
    ):
        yield fatal(
            "spare-barred",
            f"the spare on {spare.node} is outside the Job of pod {pod.name}, which would not learn how the"
            " rank ends: give the Job spares of its own with `gridagent pod --spares`",
        )
    elif why := why_outside_container(rank, spare):
        yield Blocker(
            code="spare-barred" if spare.seat.pool else "environment", text=why, fatal=spare.seat.pool
        )
    if rank.seat.gpu and not spare.seat.gpu:
        text = f"rank {rank.rank} trains on a GPU, and torch sees none in the spare on {spare.node}"
        yield fatal("spare-size", f"{text}: check its driver, torch build and CUDA_VISIBLE_DEVICES")
    ours, theirs = (seat.fraction or "a whole GPU" for seat in (rank.seat, spare.seat))
    if ours != theirs:
        text = f"GPU shares differ: rank {rank.rank} has {ours}, the spare on {spare.node} has {theirs}"
        yield fatal("spare-size", f"{text}; park a matching spare")
    elif rank.seat.fraction or mig:
        text = (
            f"rank {rank.rank} or the spare on {spare.node} has part of a GPU ({rank.seat.fraction or 'MIG'})"
        )
        why = "it is unknown whether the two parts match, and what else runs on those GPUs"
        yield Blocker(code="fraction", text=f"{text}: {why}", fatal=False)


def _differ(source: NodeStatus, spare: NodeStatus, fact: Callable[[NodeStatus], str]) -> bool:
    """Return whether a fact differs. An unmonitored node may not know it, which must not trap its ranks."""
    unknowable = any(status.unmonitored and not fact(status) for status in (source, spare))
    return fact(source) != fact(spare) and not unknowable


def uncompared(source: NodeStatus, spare: NodeStatus) -> Iterator[str]:
    """Yield what only one of the two nodes knows, because the other is unmonitored."""
    for what, fact in (("GPU model", attrgetter("gpu_model")), ("driver", attrgetter("driver"))):
        if fact(source) != fact(spare) and not _differ(source, spare, fact):
            name = spare.node if fact(source) else source.node
            yield f"the {what} of {name} is unknown, because it is unmonitored"


def changed_local_rank(rank: Rank, spare: Spare) -> Iterator[str]:
    """Yield a doubt if the script gets another LOCAL_RANK, which it may use for more than its device."""
    old, new = rank.seat.gpu, spare.seat.gpu
    if old and new and old.by_local_rank and old.index != new.index:
        yield (
            f"LOCAL_RANK of rank {rank.rank} changes from {old.index} to {new.index}, the spare's GPU:"
            " results are the same only if the script uses it for nothing but the device"
        )


def _mismatch_blockers(source: NodeStatus, spare: NodeStatus, policy: Policy) -> Iterator[Blocker]:
    if _differ(source, spare, attrgetter("gpu_model")):
        yield fatal(
            "spare-size",
            f"{spare.node} has GPUs of model {spare.gpu_model or 'unknown'}, {source.node} of"
            f" {source.gpu_model or 'unknown'}: use a spare of the same model",
        )
    if _differ(source, spare, attrgetter("driver")):
        theirs, ours = spare.driver or "unknown", source.driver or "unknown"
        text = f"{spare.node} runs driver {theirs}, {source.node} {ours}:"
        if policy.require_same_driver:
            text += " the policy requires the same driver (require_same_driver)"
            yield fatal("spare-driver", text)
        else:
            yield Blocker(
                code="driver-differs", text=f"{text} results may differ in the last bits", fatal=False
            )
    if policy.require_same_rack and (source.rack != spare.rack or not source.rack):
        yield fatal(
            "spare-rack",
            f"{spare.node} is in rack {spare.rack or 'unknown'}, {source.node} in"
            f" {source.rack or 'unknown'}: the policy requires the same rack (require_same_rack)",
        )


#: Facts that the training script sets: a spare shares them only once it has run the script. They are
#: compared when it is warm (`checks`), and a difference rolls the run back before anything is paused.
SET_BY_SCRIPT = frozenset(
    {"threads", "interop_threads", "mkldnn", "deterministic", "matmul_precision", "default_dtype", "script"}
    | {"fp32_precision", "cudnn_benchmark", "tf32_matmul", "tf32_cudnn"}
)


def report_blockers(source: SessionReport, facts: Mapping[str, str], spare_node: str) -> Iterator[Blocker]:
    """Yield the source's own blockers, and one for each fact affecting numerics that differs at the spare."""
    yield from source.blockers
    yield from _agent_code(source, facts.get("agent_code", ""), spare_node)
    for key, here in sorted(source.facts.items()):
        there = facts.get(key)
        if key not in SET_BY_SCRIPT | {"agent_code"} and there is not None and there != here:
            yield Blocker(
                code=f"{key}-differs",
                text=f"{key}: rank {source.rank} has {here}, the spare on {spare_node} has {there}; the swap"
                " is possible but later losses may differ in the last bits",
                fatal=False,
            )


def launch_blockers(source: SessionReport, launch: LaunchSpec) -> Iterator[Blocker]:
    """Yield a blocker if a spare cannot run the rank's command line."""
    if launch.argv and not launch.words:
        started = " ".join(launch.argv[:2])
        yield fatal(
            "command-line",
            f"rank {source.rank} was started by {ascii(started)[1:-1][:COMMAND_CHARS_MAX]} ...: that must end"
            " in `python SCRIPT ...` or `python -m MODULE ...`, with no interpreter options except -u, -B"
            " and -q",
        )


def environment_blockers(source: SessionReport, launch: LaunchSpec, spare: Spare) -> Iterator[Blocker]:
    """Yield a blocker if the spare's environment differs from the rank's beyond what `launch` passes on."""
    here, there = source.environment, spare.environment
    script = f"the script of rank {source.rank} would run on {spare.node}"
    if here is None or there is None:
        whose = f"rank {source.rank}" if here is None else f"the spare on {spare.node}"
        text = f"{script} with environment variables that cannot be compared: {whose} does not report its own"
        yield Blocker(code="environment", text=text, fatal=False)
        return
    names = {name for name in here.keys() | there.keys() if here.get(name) != there.get(name)}
    if differ := {name for name in names - launch.env.keys() if may_be_read(name, source.variables_read)}:
        shown = join_names(
            "too many to list" if name == "=" else ascii(name)[1:-1][:ENV_NAME_CHARS_MAX] for name in differ
        )
        yield Blocker(
            code="environment",
            text=f"{script} with environment variables that differ from the job's: {shown} (values are not"
            " reported). If it reads one of them, the run is not the same. Start the spare with the job's"
            " values, or list the names in env_allow in agent.toml before starting the job, so that they are"
            " passed on (except those read only at process start: PYTHONHASHSEED, LD_*)",
            fatal=False,
        )


def driver_notes(source: SessionReport, spare: Spare) -> Iterator[str]:
    """Yield a note on the job's variables that come too late for a spare whose driver has started."""
    here, there = source.environment or {}, spare.environment or {}
    late = [name for name in READ_BY_DRIVER if here.get(name) != there.get(name)]
    if late and spare.seat.gpu and not spare.seat.pool:
        yield (
            f"the spare on {spare.node} was parked with other values of {join_names(late)} than the job's."
            " Its driver has read them already, so the rank may be slower: park spares with the job's values"
        )


def _agent_code(source: SessionReport, there: str, spare_node: str) -> Iterator[Blocker]:
    """Yield a fatal blocker if gridagent.train differs: the two may not speak the same protocol."""
    if (here := source.facts.get("agent_code", "")) != there:
        yield fatal(
            "agent-code-differs",
            f"the spare on {spare_node} runs different gridctl-agent code than rank {source.rank}"
            f" ({there} and {here}): their protocols would not"
            " match. A process keeps the code it started with: install the rank's version on"
            f" {spare_node}, then stop the spare and park it again",
        )


ENV_NAME_CHARS_MAX = 64
COMMAND_CHARS_MAX = 120
