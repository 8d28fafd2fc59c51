"""What a runner with restarts needs of its machine, besides the `Ports` of every runner."""

from collections.abc import Callable
from dataclasses import dataclass

from gridagent import wire
from gridagent.common.local.agent_link import Link
from gridagent.runner.placement.detect import Store
from gridagent.runner.restarts.activity import Monitor
from gridagent.runner.restarts.peers import PeerNetwork
from gridagent.runner.restarts.rendezvous import RendezvousPort
from gridagent.runner.restarts.resume_args import ResumeArgs
from gridagent.runner.restarts.routing import Router
from gridagent.runner.restarts.state_pipe import StatePipe
from gridagent.runner.restarts.storage import StorageTest
from gridagent.runner.restarts.user_command import UserCommand


@dataclass(frozen=True, kw_only=True)
class Parts:
    """`system.py` makes the real ones, and the simulation its own."""

    runner_id: str
    host: str  #: its address
    command: UserCommand
    #: Returns the connection to the agent, which greets it with what the argument returns.
    connect: Callable[[Callable[[], wire.Hello]], Link]
    state_pipe: StatePipe
    network: PeerNetwork
    rendezvous: RendezvousPort
    monitor: Monitor
    storage: StorageTest
    resume_args: ResumeArgs
    router: Router | None = None
    store: Store | None = None  #: of the torchrun that has started the runner
