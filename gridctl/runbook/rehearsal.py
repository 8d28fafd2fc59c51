"""Check that nodes are free for a rehearsal, and build its calls to them. Pure."""

from collections.abc import Iterator, Mapping

from gridagent.common.plural import plural
from gridagent.common.script import script_args
from gridagent.common.signals.values import number
from gridagent.inject.constants import WATCHES_LOOP
from gridagent.wire import plain
from gridagent.wire.quorum import QUORUM, QUORUM_STEPS, is_wanted
from gridagent.wire.rehearsal import Order, Start
from gridctl.errors import Refused
from gridctl.model.display.rows import STALE_S
from gridctl.model.fleet import Node, Sample, join_names
from gridctl.model.plans import Call, DryCall
from gridctl.model.recovery.rehearsals import DEMO_TRIALS, TRIALS, Rehearsal, RehearsalRequest, TrialResult
from gridctl.runbook.engine.calls import to_node
from gridctl.runbook.scheduling import SchedulerView
from gridctl.runbook.swap.selection import status_of

_CALL_S = 60.0
#: The driver, a display and a probe's own context take less than both of these.
_IDLE_BYTES, _IDLE_SHARE = 2 << 30, 0.05
NO_QUORUM = (
    f"a rehearsal compares runs bit for bit, and runs with quorum steps differ: rehearse without {QUORUM}"
)
_GPU_SOURCES = ("nvml", "amdsmi")


def outline(request: RehearsalRequest, gpus: int) -> Rehearsal:
    """Return the planned rehearsal for nodes with so many GPUs each. Raises `Refused`."""
    if is_wanted(request.program.env):
        raise Refused(QUORUM_STEPS, NO_QUORUM)
    if request.ranks_per_node > gpus > 0:
        raise Refused("bad-request", f"a node has only {plural(gpus, 'GPU')}: lower --ranks-per-node")
    words, per_node, notes = script_args(request.program.argv), request.ranks_per_node or gpus or 1, []
    if not gpus:
        notes.append("no GPU: it runs on the CPU with gloo, and proves nothing about GPUs or NCCL")
    if per_node * (len(request.nodes) - 1) == 2:
        notes.append("two ranks cannot show a changed order of summation; three can")
    if words and not request.demo:
        notes.append("the script starts from scratch in each trial and writes its own files as usual")
    return Rehearsal(
        id="",
        state="planned",
        nodes=request.nodes,
        ranks_per_node=per_node,
        steps=request.steps,
        deadline_s=request.deadline_s,
        script=" ".join(words[: 2 if words[:1] == ["-m"] else 1]),
        watches_loop=WATCHES_LOOP in request.program.env,
        trials=[
            TrialResult(name=name, text=TRIALS[name]) for name in (DEMO_TRIALS if request.demo else TRIALS)
        ],
        notes=notes,
    )


def why_busy(
    node: Node, samples: Mapping[str, Sample], scheduling: SchedulerView, now_unix_s: float
) -> Iterator[str]:
    """Yield what uses a reachable node, or keeps it out of service."""
    status = status_of(node)
    if status.rehearsal:
        yield f"{status.rehearsal.id} runs there"
    if jobs := {rank.job for rank in status.ranks if rank.state not in ("finished", "lost")}:
        yield f"it runs ranks of {join_names(jobs)}"
    if status.spares:
        yield f"it has {plural(len(status.spares), 'spare')}, which a job may need"
    if status.supervisors:
        yield f"a launcher of {status.supervisors[0].job} is still running"
    if status.cordoned:
        yield f"it is cordoned by {status.cordon_owner} ({status.cordon_reason})"
    gpus = _fresh_gpus(node, samples, now_unix_s)
    if used := [name for name, sample in gpus.items() if number(sample.values.get("processes"))]:
        yield f"processes use {join_names(used)}"
    # An agent in a container may not see the processes of other containers.
    elif used := [name for name, sample in gpus.items() if _holds_memory(sample)]:
        yield f"the memory of {join_names(used)} is in use"
    monitored = any(s.name in _GPU_SOURCES and s.state == "working" for s in status.sources or ())
    if status.gpus and monitored and not gpus:  # as just after the controller's start
        yield "its GPUs may be in use, since the controller has no recent reading of them; try again shortly"
    if why := scheduling.why_busy(node.name) or scheduling.why_barred(node.name, now_unix_s):
        yield why


def has_unchecked_gpus(node: Node, samples: Mapping[str, Sample], now_unix_s: float) -> bool:
    """Return whether the node has a GPU whose use `why_busy` cannot see."""
    checked = sum(
        any(number(sample.values.get(key)) is not None for key in ("processes", "mem_used_mib"))
        for sample in _fresh_gpus(node, samples, now_unix_s).values()
    )
    return checked < status_of(node).gpus


def memory_in_use(used_bytes: float, total_bytes: float) -> bool:
    """Return whether a GPU holds more memory than an idle one does."""
    return used_bytes > max(_IDLE_BYTES, _IDLE_SHARE * total_bytes)


def _holds_memory(sample: Sample) -> bool:
    used_mib, total_mib = (number(sample.values.get(key)) or 0 for key in ("mem_used_mib", "mem_total_mib"))
    return memory_in_use(used_mib * 2**20, total_mib * 2**20)


def _fresh_gpus(node: Node, samples: Mapping[str, Sample], now_unix_s: float) -> dict[str, Sample]:
    since_unix_s = now_unix_s + node.skew_s - STALE_S
    return {name: s for name, s in samples.items() if name.startswith("gpu:") and s.t_unix_s >= since_unix_s}


def call(node: Node, verb: str, order: Order) -> Call:
    """Return one of the rehearsal's own operations."""
    return to_node(node, f"rehearsal.{verb}", "", plain(order), _CALL_S)


def start_orders(
    rehearsal: Rehearsal, trial: str, master: tuple[str, int], *, resume: bool = False
) -> dict[str, Start]:
    """Return node -> the processes that it starts for a trial."""
    job, count = f"{rehearsal.id}.{trial}", rehearsal.ranks_per_node
    orders = {
        name: Start(rehearsal.id, job, count, node_rank, rehearsal.world_size, master, resume)
        for node_rank, name in enumerate(rehearsal.nodes[:-1])
    }
    if trial in ("swap", "aborted-swap", "kill"):
        orders[rehearsal.nodes[-1]] = Start(rehearsal.id, job, count)
    return orders


def dry_calls(rehearsal: Rehearsal, urls: Mapping[str, str]) -> list[DryCall]:
    """Return the calls that reserve the nodes, start processes and clean up."""

    def shown(step: str, name: str, verb: str, **args: object) -> DryCall:
        url = f"{urls[name]}/v1/ops"
        return DryCall(step=step, when="do", method="POST", url=url, kind=f"rehearsal.{verb}", args=args)

    calls = [shown("begin", name, "begin") for name in rehearsal.nodes]
    for trial in TRIALS:
        for name, order in start_orders(rehearsal, trial, ("", 0)).items():
            calls.append(shown(trial, name, "start", count=order.count, spares=order.node_rank < 0))
    return calls + [shown("end", name, "end") for name in rehearsal.nodes]
