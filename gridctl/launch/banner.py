"""The first and the last lines that a launch prints. Pure."""

from collections.abc import Iterator

from gridagent.common.plural import plural
from gridagent.job.status import EXIT_LEFT
from gridagent.wire.levels import LIVE, LOOP, RESTART, LevelStatus, Lowering
from gridctl.common.job_folder import Ending
from gridctl.common.sealing import SECRET
from gridctl.launch.gathering import Launch
from gridctl.launch.records import Start


def first_lines(
    launch: Launch, job: str, start: Start, *, restarts_max: int, notifies: bool, has_secret: bool = False
) -> list[str]:
    """Return what protects any job, and what would give more. `notifies`: it has a receiver.

    What a higher level adds is promised only once the ranks have reported it, by `level_lines`.
    """
    place = launch.place
    nodes = start.training_nodes or place.nodes
    size = f"{plural(sum(start.ranks) or nodes * launch.ranks_per_node, 'rank')} on {plural(nodes, 'node')}"
    if nodes < place.nodes:
        size += f" of up to {place.nodes}"
    if spares := len(start.nodes) - nodes:
        size += f", and {plural(spares, 'spare node')}"
    note, *changes = start.notes
    if start.folder_lack:
        return [
            f"job {job} has {size}; {note}",
            *changes,
            f"it is UNPROTECTED, and runs as under torchrun: {start.folder_lack}",
            "to protect it, name a folder on another file system with --folder",
        ]
    if start.in_site_fleet:
        heading = (
            "it has joined the site's fleet. As far as the site's policy allows, it is protected against:"
        )
        where = "the site's controller has its history and checkpoints"
    else:
        heading = "it is protected against:"
        where = f"keys, history and checkpoints are in {launch.top}; `gridctl tui` shows the job"
    if start.bucket:
        where = (
            f"keys, history and checkpoints are in {start.bucket}; other commands take that in GRIDCTL_HOME"
        )
    if start.host:
        changes += _hosting_lines(start.host, has_secret=has_secret)
        where = f"keys and history are on {start.host}; `gridctl tui` shows the job there"
    if (start.bucket or start.host) and not launch.script.framework:
        changes.append(
            "the script's own checkpoints are NOT COPIED between nodes: a rank that cannot read them on a"
            " new node begins again from nothing"
        )
    return [
        f"job {job} has {size}; {note}",
        *changes,
        heading,
        *(f"  {line}" for line in _protections(launch, restarts_max, spares)),
        _expected_level(start, launch.script.framework),
        *(f"for more: {line}" for line in _advice(launch, start, notifies=notifies, has_secret=has_secret)),
        where,
    ]


def _hosting_lines(host: str, *, has_secret: bool) -> list[str]:
    admitted = (
        f"only nodes that know {SECRET} get in, also later"
        if has_secret
        else f"as under torchrun, the first nodes that reached it got in, unchecked. With {SECRET} set on all"
        " nodes, each must prove that it belongs, and may join late"
    )
    return [
        f"the nodes share no folder, so {host} keeps it, and they keep copies of each other's checkpoints",
        f"LOSING {host} ENDS THE JOB with status 75; {admitted}",
    ]


def level_lines(status: LevelStatus) -> list[str]:
    """Return the level that the ranks have reported, and how the job recovers at it."""
    level, why = status.in_effect
    head = f"its ranks report the level {level}" + (f": {why}" if why else "")
    if level == RESTART and status.report.refusal:
        return [head, "  a crash, a hang or a preemption: the script must load its own checkpoint"]
    if level == RESTART:
        return [head]
    replaces_rank = level == LIVE and status.report.framework != LOOP
    is_late = status.report.framework_saves and not status.report.saves_when_asked
    when = ", after its first checkpoint" if is_late else ""
    crash = "the rank is replaced while the others wait, or else all restart"
    return [
        head,
        *([f"  a crash: {crash}"] if replaces_rank else []),
        f"  {'a hang' if replaces_rank else 'a crash or a hang'}: all ranks restart from the last checkpoint",
        f"  preemption or SIGTERM{when}: it saves, and the same line continues there",
    ]


def own_fault_line(job: str, lowering: Lowering) -> str:
    """Return the line that clears the script."""
    return (
        f"the fault was gridctl's, and not the script's: {job} works at the level {lowering.level}, and stays"
        f" there. Please report it, with `gridctl doctor --bundle` ({lowering.why})"
    )


def _expected_level(start: Start, framework: str) -> str:
    if not framework:
        return "its level is restart: no Trainer, Lightning or Session is in use"
    if start.level == RESTART:
        return f"its level is restart: {start.level_why}"
    why = f", since {start.level_why}" if start.level_why else ""
    return f"its level will be at most {start.level}{why}; the ranks report it when they begin to train"


def _protections(launch: Launch, restarts_max: int, spares: int) -> Iterator[str]:
    yield f"a crash or a hang: all ranks restart, up to {plural(restarts_max, 'time')}"
    if spares:
        yield "a node that fails or is lost: a spare takes its ranks"
    if sizes := launch.place.sizes:
        yield f"a lost node and no spare: it goes on smaller, within --nnodes {sizes.text}, and grows back"
    elif not spares and launch.place.started_by.can_requeue:
        yield "a node that is lost: the job is requeued on other nodes"


def _advice(launch: Launch, start: Start, *, notifies: bool, has_secret: bool) -> Iterator[str]:
    if not launch.script.framework:
        hint = "" if launch.has_resume_args else ", for which --resume-args can add an option"
        yield (
            f"the script must load its own checkpoint{hint}. With `--protect checkpoint`,"
            " gridctl saves and continues the script as it is (docs/train/plain-loop.md)"
        )
    if scripts := [word for word in launch.script.command if word.endswith(".sh")]:
        yield (
            f"{scripts[0]} runs again for each restart and spare: append to logs (`tee -a`), and do rank 0's"
            " own work in Python"
        )
    if missing := launch.place.expected - len(start.nodes):
        kind = "node" if launch.place.sizes else "spare node"
        gets_in = has_secret or start.bucket
        condition = "" if gets_in else f", if it mounts this folder or all nodes have {SECRET}"
        yield f"still missing: {plural(missing, kind)}. Run the same line there, and it joins{condition}"
    if not (launch.place.spares or launch.place.sizes) and (launch.place.nodes > 1 or launch.place.scheduler):
        yield "with one more node and --spares 1, or with --nnodes MIN:MAX, the job outlives a node"
    if not (notifies or start.in_site_fleet):
        yield "--notify ADDRESS tells you when the job needs you"


def last_lines(job: str, ending: Ending) -> list[str]:
    """Return how the job has ended, and its digest."""
    if ending.status == EXIT_LEFT and not ending.digest:
        return [ending.why]
    outcome = f"job {job} {ending.verdict}" + (f": {ending.why}" if ending.why else "")
    verb = "has" if ending.has_diverged else "is"
    lines = [outcome + (f", but it {verb} {ending.remarks}" if ending.remarks else "")]
    if ending.unsaved:
        lines.append(ending.unsaved)
    elif ending.saved_step:
        lines.append(f"it has saved its last step, {ending.saved_step}")
    if ending.digest:
        lines += [f"digest: {ending.digest[0]}", *ending.digest[1:]]
    return lines
