"""Look for the job's other nodes at the master's address, while the launcher looks for them in its folder."""

import contextlib
import os
import socket
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from gridctl.common.job_folder import PARTS
from gridctl.common.sealing import SECRET
from gridctl.launch import address
from gridctl.launch.hosting.messages import FULL, NOT_PRIVATE, OTHER_JOB, STARTED, WRONG_SECRET
from gridctl.launch.ports import Ports
from gridctl.launch.request import Master, Place

if TYPE_CHECKING:  # most launches need no TLS here
    from gridctl.launch.hosting.guest import Guest
    from gridctl.launch.hosting.host import Host

#: Nodes that share a folder and were started together have found each other by then.
_FOLDER_FIRST_S = 2.0
_RETRY_S = 0.5
#: If several nodes can take the endpoint, a former guest leaves it for this long to the one with the job.
_FORMER_HOST_FIRST_S = 10.0
_TOO_LATE = (
    f". Has its job started already? A node can join late only if {SECRET} is set on all nodes;"
    " without it, stop the other nodes and start all again"
)
_REFUSALS = {
    OTHER_JOB: "waits for another job: compare the script's name, --nnodes, --spares and --rdzv-id",
    FULL: "has all the nodes that it expects",
    STARTED: f"has started its job without this node. To let nodes join late, set {SECRET} on all of them",
    NOT_PRIVATE: f"admits a node with a public address only if {SECRET} is set on all nodes",
    WRONG_SECRET: f"has another {SECRET} than this node: set the same on all nodes, or on none",
}


@dataclass(frozen=True)
class Found:
    """The master's answer, if it changes what this launcher does."""

    guest: "Guest"
    group: str = ""  #: the master shares this folder after all, but waits in this other room
    error: str = ""


class Meeting:
    """Works in a thread of its own, from its creation until `stop`."""

    def __init__(self, top: Path, place: Place, master: Master, secret: str, ports: Ports) -> None:
        self._ports = ports
        self.host: Host | None = None
        self.found: Found | None = None
        self.problem = ""  #: why the master has not been met
        self._top = top
        self._place = place
        self._master = master
        self._secret = secret
        self._is_over = ports.clock.event()
        self._lock = ports.clock.lock()
        ports.clock.start_thread(self._run)

    @property
    def is_master(self) -> bool:
        return self.host is not None or self._place.index == 0

    @property
    def admits_late(self) -> bool:
        """Whether nodes without this folder may join after the start."""
        return bool(self._secret) and self.is_master

    def stop(self) -> None:
        """Look no further. From now on, `host` and `found` stay as they are."""
        with self._lock:
            self._is_over.set()

    def open_if_master(self) -> None:
        """Become the host if this node may be that, and the port is free."""
        master = self._master
        is_master = self._place.index == 0 if master.is_node_0 else address.is_own(master.host)
        with self._lock:
            if not is_master or self.host or self._is_over.is_set():
                return
            from gridctl.launch.hosting.host import Host

            try:
                guests_max = self._place.total - 1
                self.host = Host(
                    self._top,
                    self._place.group,
                    master.job,
                    master.port,
                    self._secret,
                    guests_max,
                    self._ports,
                )
                self.problem = f"no further node has come to port {master.port}"
            except OSError as error:
                self.problem = f"this node cannot listen on port {master.port} ({error.strerror})"

    def _run(self) -> None:
        pause_s = _FOLDER_FIRST_S
        was_guest = not self._master.is_node_0 and os.path.isdir(self._top / PARTS)
        opens_at_s = self._ports.clock.monotonic_s() + (_FORMER_HOST_FIRST_S if was_guest else 0.0)
        while not (self._is_over.wait(pause_s) or self.host or self.found):
            pause_s = _RETRY_S
            if self._ports.clock.monotonic_s() >= opens_at_s:
                self.open_if_master()
            is_node_0 = self._master.is_node_0 and self._place.index == 0
            if not (self.host or is_node_0) and self._ask_to_join():
                return

    def _ask_to_join(self) -> bool:
        """Return whether the master has answered for good."""
        from gridctl.launch.hosting.guest import Guest

        master = self._master
        where = f"the master at {address.with_port(master.host, master.port)}"
        try:
            guest = Guest(master.host, master.port, master.job, self._secret, ports=self._ports)
        except OSError as error:
            # Once the job has started, torch's store has the master's port.
            is_open = not isinstance(error, ConnectionRefusedError | socket.gaierror)
            hint = _TOO_LATE if is_open else ""
            self.problem = f"{where} does not answer ({error.strerror or error}){hint}"
            return False
        reply = guest.reply
        if reply.refusal == STARTED and self._sees(reply.group, reply.mark):
            return True  # it joins through the folder
        if reply.refusal:
            self.problem = f"{where} {_REFUSALS.get(reply.refusal, 'refuses this node')}"
            found = Found(guest, error=self.problem) if reply.refusal in (WRONG_SECRET, STARTED) else None
        elif not self._sees(reply.group, reply.mark):
            found = Found(guest)
        elif reply.group == self._place.group:
            return True
        else:
            found = Found(guest, group=reply.group)
        with self._lock:
            self.found = None if self._is_over.is_set() else found
        return found is not None

    def _sees(self, group: str, mark: str) -> bool:
        with contextlib.suppress(OSError, ValueError):
            return group == Path(group).name and mark in self._ports.files.names(
                self._top / "waiting" / group
            )
        return False
