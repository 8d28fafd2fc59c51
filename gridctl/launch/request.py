"""Work out a launcher's place in its job, from torchrun's flags and a scheduler's variables. Pure."""

import hashlib
import re
from collections.abc import Mapping
from dataclasses import dataclass

from msgspec.structs import replace

from gridagent.common import duration
from gridagent.common.plural import plural
from gridagent.wire.sizes import Sizes, parse_sizes
from gridctl.errors import UsageError
from gridctl.launch import schedulers
from gridctl.launch.torchrun_line import endpoint_of

#: The step of the shell that `salloc` opens.
_INTERACTIVE_STEP = "4294967290"
#: srun starts all tasks at once. Elsewhere nodes are started one by one, and torchrun waits this long too.
_SLURM_JOIN_S, _JOIN_S = 60.0, 600.0
#: A job that could start smaller waits this long for more nodes, as under torchrun.
_LAST_CALL_S = 30.0
#: torchrun's default ports.
_STATIC_PORT, _RENDEZVOUS_PORT = 29500, 29400


@dataclass(frozen=True, kw_only=True)
class Rendezvous:
    """The flags that say which launchers belong together. An empty one was not given."""

    nnodes: str = ""
    node_rank: int | None = None
    spares: int = 0
    any_size: bool = False
    standalone: bool = False
    master_addr: str = ""
    master_port: int = 0
    rdzv_backend: str = ""
    rdzv_endpoint: str = ""
    rdzv_id: str = ""
    rdzv_conf: str = ""

    @property
    def is_static(self) -> bool:
        """Whether each node is given its rank. Otherwise the nodes only know where they meet."""
        return self.rdzv_backend in ("", "static")

    @property
    def store(self) -> tuple[str, int]:
        """MASTER_ADDR and MASTER_PORT, as far as the flags give them. Raises `UsageError`."""
        if self.is_static and self.rdzv_endpoint and not self.standalone:
            return endpoint_of(self.rdzv_endpoint)
        return self.master_addr.strip("[]"), self.master_port


@dataclass(frozen=True)
class Master:
    """Where the nodes of a job meet if they do not find each other in the folder."""

    host: str
    port: int
    is_node_0: bool  #: otherwise it is whichever node has that address
    job: str  #: a digest of what its launchers have in common


@dataclass(frozen=True, kw_only=True)
class Place:
    """Where this launcher stands among those of its job."""

    nodes: int  #: that train, at the job's full size
    spares: int
    index: int | None  #: its node rank; None: any
    group: str  #: the same for all launchers of the job; "": this is the only one
    join_s: float
    scheduler: str = ""  #: a key of `schedulers.BY_NAME`
    allocation: str = ""  #: the Slurm job, or the UID of the Kubernetes Job
    requeues: int = 0
    shares_log: bool = False  #: all launchers are tasks of one srun
    notes: tuple[str, ...] = ()
    sizes: Sizes | None = None  #: None: the job's size never changes
    tasks: int = 0  #: that srun has started for it
    last_call_s: float = _LAST_CALL_S

    @property
    def started_by(self) -> schedulers.Scheduler:
        return schedulers.BY_NAME[self.scheduler]

    @property
    def total(self) -> int:
        return self.nodes + self.spares

    @property
    def expected(self) -> int:
        """How many launchers can come."""
        return self.tasks or self.total

    def nodes_at_start(self, present: int) -> int:
        """Return how many of the `present` nodes train; 0 if they are too few."""
        if self.sizes:
            return self.sizes.nodes_at_start(present)
        return self.nodes if present >= self.nodes else 0


def find_master(flags: Rendezvous, place: Place, script_name: str) -> Master | None:
    """Return the job's master; None if it has one node, or the flags name none. Raises `UsageError`."""
    host, port = endpoint_of(flags.rdzv_endpoint) if flags.rdzv_endpoint else flags.store
    if place.total == 1 or not (host or port):
        return None
    common = (script_name, flags.rdzv_id, place.nodes, place.spares, place.allocation)
    return Master(
        host=host or "127.0.0.1",
        port=port or (_STATIC_PORT if flags.is_static else _RENDEZVOUS_PORT),
        is_node_0=place.index is not None,
        job=hashlib.sha256(ascii(common).encode()).hexdigest(),
    )


def slurm_tasks(environ: Mapping[str, str]) -> int:
    """Return the number of tasks of the srun that has started this process; 0 if none has."""
    is_task = "SLURM_PROCID" in environ and environ.get("SLURM_STEP_ID") != _INTERACTIVE_STEP
    return _count(environ.get("SLURM_STEP_NUM_TASKS", "")) if is_task else 0


def nodes_to_start(flags: Rendezvous, environ: Mapping[str, str]) -> int:
    """Return on how many nodes a batch script's own line must start itself with srun; 0: only here."""
    allocated = _count(environ.get("SLURM_JOB_NUM_NODES", ""))
    is_placed = flags.standalone or flags.node_rank is not None or "SLURM_STEP_NUM_TASKS" in environ
    if allocated < 2 or (is_placed and environ.get("SLURM_STEP_ID") != _INTERACTIVE_STEP):
        return 0
    total = allocated
    if flags.nnodes:
        sizes = _sizes(flags.nnodes)
        needed = sizes.nodes_min if sizes.is_range else sizes.nodes_max + flags.spares
        if needed > allocated:
            raise UsageError(
                f"--nnodes and --spares need {needed} nodes, but the job has {allocated}: ask Slurm for more"
            )
        total = min(allocated, sizes.nodes_max + flags.spares)
    return total if total > 1 and not flags.standalone and flags.node_rank is None else 0


def find_place(flags: Rendezvous, environ: Mapping[str, str], host: str, command_digest: str) -> Place:
    """Return this launcher's place. Raises `UsageError`."""
    if flags.standalone and (flags.spares or _sizes(flags.nnodes or "1").nodes_max > 1):
        raise UsageError("--standalone is for one node: omit it, or omit --nnodes and --spares")
    tasks = slurm_tasks(environ)
    in_pod = "JOB_COMPLETION_INDEX" in environ
    sizes = replace(_nodes(flags, environ, tasks, in_pod=in_pod), any_size=flags.any_size)
    if flags.any_size and not sizes.is_range:
        raise UsageError("--any-size has no effect without a range: add `--nnodes MIN:MAX`")
    nodes = sizes.nodes_max
    total = nodes + flags.spares
    is_step = _are_tasks_of(sizes, flags.spares, tasks)
    if total > 1 and tasks > 1 and not is_step and (flags.node_rank is None or total < tasks):
        raise UsageError(
            f"srun has started {plural(tasks, 'task')}, but --nnodes {sizes.text} and --spares"
            f" {flags.spares} need {total}: start one task on each node (--ntasks-per-node=1), and omit"
            " --nnodes"
        )
    index = int(environ["SLURM_PROCID"]) if is_step else _index(flags, environ, total)
    if is_step:
        names = ("SLURM_JOB_ID", "SLURM_RESTART_COUNT", "SLURM_STEP_ID")
        group = "slurm-" + "-".join(str(_count(environ.get(name, ""))) for name in names)
    elif total > 1 or in_pod:  # a pod's successor must find the job that its predecessor still runs
        group = _group(flags, environ, host, command_digest)
    else:
        group = ""
    scheduler = schedulers.find_scheduler(environ)
    return Place(
        nodes=nodes,
        spares=flags.spares,
        index=index,
        group=group,
        join_s=_timeout_s(flags.rdzv_conf, "join_timeout", "timeout")
        or (_SLURM_JOIN_S if is_step else _JOIN_S),
        scheduler=scheduler.name,
        allocation=scheduler.allocation(environ),
        requeues=_count(scheduler.requeues(environ)),
        shares_log=is_step,
        sizes=sizes if sizes.is_range else None,
        tasks=tasks if is_step else 0,
        last_call_s=_timeout_s(flags.rdzv_conf, "last_call_timeout") or _LAST_CALL_S,
    )


def _group(flags: Rendezvous, environ: Mapping[str, str], host: str, command_digest: str) -> str:
    meeting = (flags.master_addr, flags.master_port, flags.rdzv_endpoint, flags.rdzv_id)
    # A pod's host is JOB-INDEX, but with hostNetwork it is the node. Then --rdzv-id stands for the Job.
    is_named_by_host = "JOB_COMPLETION_INDEX" in environ and not flags.rdzv_id
    own = (environ.get("SLURM_JOB_ID", ""), re.sub("-[0-9]+$", "", host) if is_named_by_host else "")
    return hashlib.sha256(repr((meeting, own, command_digest)).encode()).hexdigest()[:16]


def _are_tasks_of(sizes: Sizes, spares: int, tasks: int) -> bool:
    """Return whether srun's tasks are the job's launchers. With a range, some of those will do."""
    total = sizes.nodes_max + spares
    return tasks > 1 and (sizes.nodes_min <= tasks <= total if sizes.is_range else tasks == total)


def _nodes(flags: Rendezvous, environ: Mapping[str, str], tasks: int, *, in_pod: bool) -> Sizes:
    """Return how many nodes train. What a scheduler has started includes the spares."""
    text = flags.nnodes or environ.get("PET_NNODES", "")
    if flags.standalone or (not text and tasks < 2):
        return Sizes(1, 1)
    sizes = _sizes(text) if text else Sizes(tasks, tasks)
    if flags.nnodes or (text and not in_pod):
        return sizes
    count = sizes.nodes_max
    if count <= flags.spares:
        raise UsageError(
            f"--spares {flags.spares} leaves none of {plural(count, 'node')} to train: start more"
        )
    return Sizes(min(sizes.nodes_min, count - flags.spares), count - flags.spares)


def _sizes(text: str) -> Sizes:
    try:
        return parse_sizes(text)
    except ValueError as error:
        raise UsageError(f"invalid --nnodes {text[:40]!a}: {error}") from None


def _index(flags: Rendezvous, environ: Mapping[str, str], total: int) -> int | None:
    if total == 1 and not flags.node_rank:
        return 0
    # torchrun ignores --node-rank with any other backend, so scripts often give all nodes the same.
    index = flags.node_rank if flags.is_static else None
    if index is None and environ.get("JOB_COMPLETION_INDEX", "").isdecimal():
        index = _count(environ["JOB_COMPLETION_INDEX"])
    if index is not None and index >= total:
        raise UsageError(
            f"node rank {index} does not fit {plural(total, 'node')}: ranks count from 0, and --nnodes and"
            " --spares together must count all nodes"
        )
    return 0 if total == 1 else index


def _timeout_s(conf: str, *keys: str) -> float:
    """Return the time that --rdzv-conf gives under the first of these keys; 0 if it gives none."""
    options = {}
    for pair in filter(str.strip, conf.split(",")):
        key, equals, value = pair.partition("=")
        if not equals:
            raise UsageError(f"invalid --rdzv-conf {conf[:80]!a}: write KEY=VALUE, such as join_timeout=120")
        options[key.strip()] = value.strip()
    if not (text := next(filter(None, map(options.get, keys)), "")):
        return 0.0
    try:
        return max(1.0, float(duration.parse_s(text, "s")))
    except ValueError as error:
        raise UsageError(f"--rdzv-conf: {error}") from None


def _count(text: str) -> int:
    return int(text) if re.fullmatch("[0-9]{1,10}", text) else 0
