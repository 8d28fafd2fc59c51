"""All through which a launcher touches its machine once it has read its command line."""

import os
import secrets
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from gridagent.common.clock import SYSTEM_CLOCK
from gridagent.job.ports import Clock
from gridctl.common import shared_files
from gridctl.common.folder_log import FolderLog
from gridctl.common.shared_files import Folder
from gridctl.home import Home
from gridctl.launch import notices
from gridctl.launch.hosting.peers import Peers
from gridctl.launch.kept_checkpoints import KeptCheckpoints
from gridctl.launch.output_copy import OutputCopy
from gridctl.launch.processes import Processes
from gridctl.launch.scratch import Scratch

if TYPE_CHECKING:
    from gridctl.client.api import Client


def _controller_client(home: Home) -> "Client":
    from gridctl.client.api import Client  # only the leader needs httpx

    return Client(home)


@dataclass(frozen=True, kw_only=True)
class Ports:
    """By default this machine's. The simulation passes in its own."""

    clock: Clock = SYSTEM_CLOCK
    files: Folder = shared_files  #: of the job's folder
    processes: Processes = field(default_factory=Processes)
    peers: Peers = field(default_factory=Peers)
    environ: Mapping[str, str] = field(default_factory=lambda: os.environ, repr=False)
    say: Callable[..., None] = notices.say  #: prints lines into the job's log
    token_hex: Callable[[int], str] = secrets.token_hex
    controller_client: Callable[[Home], "Client"] = _controller_client
    folder_log: Callable[[str, str], FolderLog] = FolderLog  #: for a bucket's URL and the job's secret
    # What is kept on the node's own disk.
    scratch: type[Scratch] = Scratch
    output_copy: type[OutputCopy] = OutputCopy
    kept_checkpoints: type[KeptCheckpoints] = KeptCheckpoints


SYSTEM_PORTS = Ports()
