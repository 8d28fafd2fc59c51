"""The first and the last lines that a launch prints. Pure."""

from collections.abc import Iterator

from gridagent.common.plural import plural
from gridagent.wire.exits import EXIT_LEFT
from gridctl.common.job_folder import Ending
from gridctl.launch.gathering import Launch
from gridctl.launch.records import Start
from gridctl.launch.script import SESSION, UNKNOWN


def first_lines(
    launch: Launch, job: str, start: Start, *, is_continued: bool, restarts_max: int, notifies: bool
) -> list[str]:
    """Return what the job is protected against, and what would give more. `notifies`: it has a receiver."""
    place = launch.place
    nodes = start.training_nodes or place.nodes
    size = f"{plural(nodes * launch.ranks_per_node, 'rank')} on {plural(nodes, 'node')}"
    if nodes < place.nodes:
        size += f" of up to {place.nodes}"
    if spares := len(start.nodes) - nodes:
        size += f", and {plural(spares, 'spare node')}"
    note, *changes = start.notes
    if is_continued and launch.script.framework and not start.may_have_checkpoint:
        changes.append("gridctl has no checkpoint of it, so it begins again unless the script loads its own")
    if start.in_site_fleet:
        heading = (
            "it has joined the site's fleet. As far as the site's policy allows, it is protected against:"
        )
        where = "the site's controller has its history and checkpoints"
    else:
        heading = "it is protected against:"
        where = f"keys, history and checkpoints are in {launch.top}; `gridctl tui` shows the job"
    return [
        f"job {job} has {size}; {note}",
        *changes,
        heading,
        *(f"  {line}" for line in _protections(launch, restarts_max, spares)),
        *(f"for more: {line}" for line in _advice(launch, start, notifies=notifies)),
        where,
    ]


def _protections(launch: Launch, restarts_max: int, spares: int) -> Iterator[str]:
    framework = launch.script.framework
    restarts = f"up to {plural(restarts_max, 'time')}"
    if framework == UNKNOWN:
        yield f"a crash or a hang: all ranks restart, {restarts}. The script must load its own checkpoint"
        yield (
            "if the command turns out to run Trainer, Lightning or a Session: only a crashed rank is"
            " replaced, and gridctl takes the checkpoints, also at a preemption"
        )
    elif framework:
        how = "its Session" if framework == SESSION else f"the adapter for {framework}"
        yield f"a crash: through {how}, the rank is replaced while the others wait, or else all restart"
        yield f"a hang: all ranks restart from the last checkpoint, {restarts}"
        yield "preemption or SIGTERM, after its first checkpoint: it saves, and the same line continues there"
    else:
        yield f"a crash or a hang: all ranks restart, {restarts}. The script must load its own checkpoint"
    if spares:
        yield "a node that fails or is lost: a spare takes its ranks"
    if sizes := launch.place.sizes:
        yield f"a lost node and no spare: it goes on smaller, within --nnodes {sizes.text}, and grows back"
    elif not spares and launch.place.scheduler == "slurm":
        yield "a node that is lost: the job is requeued on other nodes"


def _advice(launch: Launch, start: Start, *, notifies: bool) -> Iterator[str]:
    if launch.script.lacks_agent:
        python = launch.script.command[0]
        yield f"{python} is another release of Python: with this gridctl installed there, ranks move live"
    elif not launch.script.framework:
        yield (
            "with Trainer, Lightning or five lines (docs/train/own-loop.md), only a crashed rank restarts,"
            " and gridctl takes the checkpoints. If a library makes the trainer, add --framework"
        )
    if scripts := [word for word in launch.script.command if word.endswith(".sh")]:
        yield (
            f"{scripts[0]} runs again for each restart and spare: append to logs (`tee -a`), and do rank 0's"
            " own work in Python"
        )
    if missing := launch.place.expected - len(start.nodes):
        kind = "node" if launch.place.sizes else "spare node"
        yield f"still missing: {plural(missing, kind)}. Run the same line there, and it joins"
    if not (launch.place.spares or launch.place.sizes) and (launch.place.nodes > 1 or launch.place.scheduler):
        yield "with one more node and --spares 1, or with --nnodes MIN:MAX, the job outlives a node"
    if not (notifies or start.in_site_fleet):
        yield "--notify ADDRESS tells you when the job needs you"


def last_lines(job: str, ending: Ending) -> list[str]:
    """Return how the job has ended, and its digest."""
    if ending.status == EXIT_LEFT and not ending.digest:
        return [ending.why]
    lines = [f"job {job} {ending.verdict}" + (f": {ending.why}" if ending.why else "")]
    if ending.digest:
        lines += [f"digest: {ending.digest[0]}", *ending.digest[1:]]
    return lines
