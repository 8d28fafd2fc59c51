"""Give a spare of the pool a runner, when a job with restarts borrows it. Afterwards it is parked again.

For a restart the spare's process becomes the runner. For a live move it must go on as the rank, so it starts
the runner beside itself and sends its output there.
"""

import os
import secrets
import subprocess
import sys
from typing import NoReturn

import msgspec

from gridagent.common.local.environment import ATTEMPT, LENT_BY, become_rank_of
from gridagent.common.local.program import end_wrapper
from gridagent.common.log_level import set_up_agent_log
from gridagent.runner.containers import runtime_at
from gridagent.runner.hook import read_settings
from gridagent.runner.reports import RUNNER_SOCKET, Inbox
from gridagent.wire import LaunchSpec
from gridagent.wire.runner import RunnerStatus

_ORDER = "GRIDAGENT_BORROWED"
_COMMAND = (sys.executable, "-P", "-m", "gridagent.runner.restarts.borrowed")


class Loan(msgspec.Struct, frozen=True):
    """What the runner of a borrowed spare needs to know. `pid`, `inbox` and `pipes` are for a live move."""

    runner: str
    launch: LaunchSpec
    gpu: str  #: as given to `gridagent park`
    local_rank: int
    pid: int = 0
    inbox: str = ""
    pipes: list[int] = []


def _runs_program(launch: LaunchSpec) -> bool:
    """Return whether the runner must start the rank's program directly, without its wrapper.

    A spare that already runs below a wrapper cannot run the wrapper again: containers do not nest.
    """
    return bool(launch.program and (read_settings(os.environ).wrapper or runtime_at("/")))


def borrowed_command(launch: LaunchSpec) -> tuple[list[str], str]:
    """Return the command with which this process's runner starts a rank, and its folder."""
    if _runs_program(launch):
        return [sys.executable, *launch.program], launch.folder
    return launch.argv, launch.cwd


def become_runner(loan: Loan) -> NoReturn:
    """Replace this process with the runner, which thereby stays in the spare's allocation."""
    os.execve(sys.executable, _COMMAND, {**os.environ, _ORDER: msgspec.json.encode(loan).decode()})


def start_runner(loan: Loan) -> None:
    """Start the runner of this process. Raises `OSError`."""
    pipes = os.pipe(), os.pipe()
    loan = msgspec.structs.replace(
        loan, pid=os.getpid(), inbox=f"gridagent-{secrets.token_hex(16)}", pipes=[pipe[0] for pipe in pipes]
    )
    environment = {**os.environ, _ORDER: msgspec.json.encode(loan).decode()}
    subprocess.Popen(_COMMAND, env=environment, pass_fds=loan.pipes, start_new_session=True)
    for target, (reader, writer) in enumerate(pipes, 1):
        os.dup2(writer, target)
        os.close(reader)
        os.close(writer)
    os.environ[RUNNER_SOCKET] = loan.inbox


def _main() -> None:
    from gridagent.node.users.guest_home import home_of_caller
    from gridagent.runner.child import Child
    from gridagent.runner.main import Runner
    from gridagent.runner.options import read_options
    from gridagent.runner.restarts.placement import WithRestarts
    from gridagent.runner.restarts.system import system_parts

    loan = msgspec.json.decode(os.environ.pop(_ORDER), type=Loan)
    launch = loan.launch
    parked_with = dict(os.environ)
    parked_in = os.getcwd()
    home = home_of_caller(os.environ["GRIDAGENT_HOME"])
    for pipe in loan.pipes:
        os.set_inheritable(pipe, False)
    spare = Child(loan.pid, Inbox(loan.inbox), loan.pipes) if loan.pid else None
    become_rank_of(os.environ, launch, launch.local_rank if loan.local_rank < 0 else loan.local_rank)
    set_up_agent_log()
    options = read_options(os.environ)
    assert options is not None
    program = borrowed_command(launch) if _runs_program(launch) else None
    os.chdir(launch.cwd if os.path.isdir(launch.cwd) else launch.folder)
    status = RunnerStatus(launch.job, launch.world_size, "idle", local_rank=loan.local_rank, borrowed=True)
    status = msgspec.structs.replace(status, attempt=int(os.environ.get(ATTEMPT, "0")))
    ports, parts = system_parts(
        home, home.config(), launch.job, launch.argv, options, borrowed_id=loan.runner, program=program
    )
    placement = WithRestarts(ports, parts, options, status, -1, spare)
    Runner(ports, placement).run()
    was_cancelled = ports.worker.cancellation.is_requested
    # A swap that is rolled back parks another spare by itself.
    # The site's pool starts a new one for each job.
    if not (was_cancelled or LENT_BY in parked_with) and (placement.has_held_rank or not spare):
        os.chdir(parked_in)
        park = [sys.executable, "-m", "gridagent", "park", f"--gpu={loan.gpu}"]
        os.execve(sys.executable, park, parked_with)
    end_wrapper(0)


if __name__ == "__main__":
    _main()
