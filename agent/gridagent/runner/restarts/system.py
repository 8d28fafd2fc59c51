"""Make a runner with restarts of this process."""

import os
import secrets

from gridagent.common.home import AgentConfig, Home
from gridagent.common.local.agent_link import Link
from gridagent.node.users.names import own_uid, session_of
from gridagent.runner import tree
from gridagent.runner.child import Attachment
from gridagent.runner.options import Options
from gridagent.runner.placement.detect import find_store
from gridagent.runner.ports import Ports, system_ports
from gridagent.runner.restarts.activity import Monitor
from gridagent.runner.restarts.checkpoints import CheckpointWatch
from gridagent.runner.restarts.parts import Parts
from gridagent.runner.restarts.peers import TcpNetwork
from gridagent.runner.restarts.rendezvous import RendezvousPort
from gridagent.runner.restarts.resume_args import ResumeArgs
from gridagent.runner.restarts.routing import router_from
from gridagent.runner.restarts.state_pipe import open_state_pipe
from gridagent.runner.restarts.storage import StorageTest
from gridagent.runner.restarts.user_command import UserCommand
from gridagent.runner.spec import LaunchError, session_environment


def system_parts(
    home: Home,
    config: AgentConfig,
    job: str,
    argv: list[str],
    options: Options,
    *,
    borrowed_id: str = "",
    program: tuple[list[str], str] | None = None,
) -> tuple[Ports, Parts]:
    """Return the runner's ports and parts, and make `os.environ` that of its command. Raises `LaunchError`.

    Args:
        home: The agent's home.
        config: The agent's configuration.
        job: The job's name.
        argv: The command as the user wrote it.
        options: The options for restarts.
        borrowed_id: The id of a borrowed spare's runner, which the controller knows in advance.
        program: The command and folder of what a wrapper starts, if this runner is below that wrapper.
    """
    state_pipe = open_state_pipe(os.environ)
    os.environ.update(session_environment(home, config, job), GRIDAGENT_SLOT=job)
    command = UserCommand(home, config, argv, program)
    try:
        network = TcpNetwork(config.host)
    except OSError as error:
        raise LaunchError(f"cannot listen on {config.host}: {error}; check agent.toml") from error
    router = router_from(os.environ)
    write = router.write if router and router.is_needed else None
    ports = system_ports(
        home, Attachment.WATCHED, folder=command.folder, write=write, is_borrowed=bool(borrowed_id)
    )
    # The first rank 0 may have an address on a faster network than its agent's.
    master = os.environ.get("MASTER_ADDR", "") if os.environ["RANK"] == "0" and not borrowed_id else ""
    parts = Parts(
        runner_id=borrowed_id or session_of(own_uid(), secrets.token_hex(8)),
        host=config.host,
        command=command,
        connect=lambda hello: Link(str(home.socket), hello, has_steps=False),
        state_pipe=state_pipe,
        network=network,
        rendezvous=RendezvousPort(master or config.host, network.family),
        monitor=Monitor(CheckpointWatch(options.checkpoint_folder, argv, ports.clock), ports.clock, tree),
        storage=StorageTest(argv),
        resume_args=ResumeArgs(options.resume_words, options.checkpoint_folder),
        router=router,
        store=find_store(os.environ),
    )
    return ports, parts
