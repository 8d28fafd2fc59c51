"""The agent's home as a command sees it that runs as neither root nor the agent's user."""

import contextlib
import os
import socket
import time
from pathlib import Path
from typing import Any

import msgspec

from gridagent.common.home import SOCKET_PATH_BYTES_MAX, AgentConfig, Home
from gridagent.common.local.framing import Unframer, WireError, frame
from gridagent.errors import AgentError
from gridagent.node.users.folders import SETTINGS_FILE, guest_folder
from gridagent.node.users.names import uid_map
from gridagent.runner.containers import why_not_mounted
from gridagent.wire import Ask

#: Also how long a user's first command on a node waits for an agent that is restarting.
TIMEOUT_S = 10.0
_RETRY_S = 0.2


class GuestHome(Home):
    """Has the guest's own folder in place of the shared one. Raises `AgentError` if it cannot get one."""

    def __init__(self, root: str, uid: int) -> None:
        super().__init__(root)
        self.uid = uid  #: on the node
        self._agent_socket, self._folder = self.socket, guest_folder(self.socket, uid)
        self.launch, self.handovers, self.socket = (
            self._folder / path.name for path in (self.launch, self.handovers, self.socket)
        )
        if len(os.fsencode(self.socket.absolute())) > SOCKET_PATH_BYTES_MAX:
            raise AgentError(f"{self.socket} is too long for a Unix socket: the agent needs a shorter --home")
        if not os.path.islink(self.socket):
            self.status(wait_s=TIMEOUT_S)  # the agent makes the folder of whoever connects

    def config(self) -> AgentConfig:
        """Return the settings that the agent has published."""
        return msgspec.json.decode((self._folder.parent / SETTINGS_FILE).read_bytes(), type=AgentConfig)

    def status(self, wait_s: float = 0.0) -> dict[str, Any]:
        """Return the node's status with this user's processes only. Raises `AgentError`."""
        until_s = time.monotonic() + wait_s
        while True:
            try:
                return dict(ask_agent(self._agent_socket, "status", {}))
            except PermissionError:
                raise AgentError(
                    f"uid {self.uid} may not use the agent in {self.root}: run this as the agent's user,"
                    " or run a current agent as root, below folders that all users can enter"
                ) from None
            except (OSError, WireError) as error:
                if time.monotonic() >= until_s:
                    raise AgentError(
                        f"no response from the agent in {self.root} ({error}); is it running?"
                    ) from error
            time.sleep(_RETRY_S)


def ask_agent(path: Path, kind: str, args: dict[str, Any]) -> Any:
    """Send an `Ask` without a session. Raises `OSError`, `WireError`, or `AgentError` for a refusal."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(TIMEOUT_S)
        connection.connect(str(path))
        with contextlib.suppress(BrokenPipeError):  # it has refused already, and said why
            connection.sendall(frame(Ask(id=0, kind=kind, args=args)))
        unframer = Unframer(at_agent=False)
        while data := connection.recv(1 << 16):
            for answer in unframer.feed(data):
                if not answer.ok:
                    raise AgentError(f"the agent in {path.parent} refused: {answer.error}")
                return answer.value
    raise ConnectionError("it closed the connection")


def home_of_caller(root: str) -> Home:
    """Return the home as this process may use it. Raises `AgentError`."""
    home = Home(root)
    if why := why_not_mounted(home.root.absolute()):
        raise AgentError(why)
    if os.access(home.socket.parent, os.W_OK):
        return home
    uid = _uid_on_node(home.socket)
    try:
        is_own = uid in (0, home.socket.parent.stat().st_uid)
    except OSError as error:
        is_own = not isinstance(error, PermissionError)
    return home if is_own else GuestHome(root, uid)


def _uid_on_node(agent_socket: Path) -> int:
    """A container may map its user to 0. The agent knows who calls, through any number of such maps."""
    uid = os.geteuid()
    if not (ranges := uid_map()):
        return uid
    with contextlib.suppress(OSError, WireError, AgentError, KeyError):  # no agent runs, or an older one
        return int(ask_agent(agent_socket, "status", {})["guest"] or 0)
    return next(
        (outside + uid - inside for inside, outside, count in ranges if 0 <= uid - inside < count), uid
    )


def guest_of(home: Home) -> int | None:
    """Return this process's uid if it is a guest in that home."""
    return home.uid if isinstance(home, GuestHome) else None
