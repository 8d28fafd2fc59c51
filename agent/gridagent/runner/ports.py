"""All through which a runner touches its machine."""

import os
from collections.abc import Callable, MutableMapping
from dataclasses import dataclass

from gridagent.common.clock import SystemClock
from gridagent.common.home import Home
from gridagent.common.local.environment import hold_s, resumes_by_itself
from gridagent.common.notice import print_notice
from gridagent.job.ports import Clock
from gridagent.runner.agent_files import AgentFiles
from gridagent.runner.cancellation import Cancellation
from gridagent.runner.child import Attachment
from gridagent.runner.children import Children
from gridagent.runner.output import Writer
from gridagent.runner.own_process import OwnProcess
from gridagent.runner.worker import Worker


@dataclass(frozen=True, kw_only=True)
class Ports:
    """The simulation passes in its own."""

    clock: Clock
    process: OwnProcess
    worker: Worker
    files: AgentFiles
    environ: MutableMapping[str, str]  #: of the runner, from which its commands get theirs
    say: Callable[[str], None]  #: prints a line into the job's log
    hold_s: float  #: how long the job waits for a recovery


def system_ports(
    home: Home,
    attachment: Attachment,
    *,
    folder: str | None = None,
    write: Writer | None = None,
    is_borrowed: bool = False,
) -> Ports:
    """Return the ports of this process. `folder` and `write` are those of `Children`."""
    clock = SystemClock()
    process = OwnProcess(attachment, may_requeue=not is_borrowed)
    children = Children(folder, process.witness.pids, write, attachment)
    cancellation = Cancellation(clock, hold_s() if resumes_by_itself() and not is_borrowed else 0.0)
    return Ports(
        clock=clock,
        process=process,
        worker=Worker(children, clock, cancellation),
        files=AgentFiles(home),
        environ=os.environ,
        say=print_notice,
        hold_s=hold_s(),
    )
