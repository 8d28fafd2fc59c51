"""What a job's launcher forbids, with the launch line that works: see docs/train/launchers.md. Pure."""

from collections.abc import Iterator

from gridagent.wire import Blocker, Launcher, NodeStatus
from gridctl.model.fleet import Job
from gridctl.model.plans import Request
from gridctl.runbook.swap.preflight import fatal

_CONSEQUENCES = {
    "torchrun": "torchrun would treat the exit of a rank's process as the end of that rank, and stop or"
    " restart the others",
    "srun": "srun would treat the exit of a rank's process as the end of that rank",
}


def launcher_blockers(request: Request, job: Job, status: NodeStatus) -> Iterator[Blocker]:
    """Yield what would end the job after this plan. `status` is that of the request's node."""
    for rank in job.ranks:
        launcher = rank.seat.launcher
        if rank.seat.pod and not (rank.seat.slot_of or (launcher and launcher.supervised)):
            yield fatal(
                "launcher",
                f"pod {rank.seat.pod.name} would end with the process of rank {rank.rank}. Start the job with"
                " `gridagent pod --pods N --spares 1 -- python SCRIPT ARGS`",
            )
            return
        if launcher and not launcher.supervised and launcher.name in _CONSEQUENCES:
            yield fatal(
                "launcher",
                f"rank {rank.rank} of {job.name} runs directly under {launcher.name}, without `gridagent"
                f" exec`: {_CONSEQUENCES[launcher.name]}. Start the job with {_launch_line(job, launcher)}",
            )
            return
    # A job that has lost a rank is recovered in any case: refusing would end it too.
    leaves_node = request.traits.vacates and not request.devices and job.state != "standing"
    if leaves_node and (launcher := _c10d_host(status, job.name)):
        yield fatal(
            "launcher",
            f"{_store_text(status, job.name)}, so the node cannot be vacated. Start the job with a static"
            f" rendezvous, {_launch_line(job, launcher)}, or serve the c10d store on a host that runs no"
            " rank",
        )


def launcher_notes(job: Job, status: NodeStatus) -> Iterator[str]:
    """Yield what a plan that is possible cannot protect the job from."""
    if launcher := _c10d_host(status, job.name):
        yield (
            f"{_store_text(status, job.name)}, whichever nodes its ranks and standbys are on. Keep"
            f" {status.node} up. To survive the loss of any node, start it with {_launch_line(job, launcher)}"
        )
    elif any(
        (starter := rank.seat.launcher) and starter.name == "torchrun" and not starter.rendezvous
        for rank in job.ranks
        if rank.node == status.node
    ):
        yield (
            f"torchrun on {status.node} is not visible from its rank (different container or user), so it is"
            f" unknown whether it serves a c10d rendezvous. If it does, {job.name} ends when that node goes"
            " down"
        )


def must_stay_up(status: NodeStatus) -> str:
    """Return why a reboot of the node would end a job, also one with no rank there; "" if it would not."""
    jobs = (task.job for task in status.supervisors if _c10d_host(status, task.job))
    return next((_store_text(status, job) for job in jobs), "")


def _c10d_host(status: NodeStatus, job: str) -> Launcher | None:
    """Return the job's torchrun on this node if it serves the store that all the others keep reading."""
    seats = [task.seat for task in status.supervisors if task.job == job]
    seats += [rank.seat for rank in status.ranks if rank.job == job and rank.state != "finished"]
    launchers = (seat.launcher for seat in seats if seat.launcher)
    return next(
        (launcher for launcher in launchers if launcher.rendezvous == "c10d" and launcher.serves_store), None
    )


def _store_text(status: NodeStatus, job: str) -> str:
    return (
        f"torchrun on {status.node} serves the c10d rendezvous of {job}, and every torchrun stops its ranks"
        " if it is lost before the job ends"
    )


def _launch_line(job: Job, launcher: Launcher) -> str:
    rank = f"gridagent exec --job {job.name} -- python SCRIPT ARGS"
    if launcher.name == "srun":
        return f"`srun --no-kill {rank}`"
    nodes = max(launcher.nodes, 1)
    return (
        f"`torchrun --nnodes {nodes} --nproc-per-node {job.world_size // nodes} --node-rank NODE_RANK"
        f" --master-addr HOST_OF_NODE_0 --master-port 29500 --no-python {rank}`"
    )
