"""What the agent keeps apart for each user: exits, supervisors and the use of the socket."""

import contextlib
import time
from collections.abc import Collection, Iterator
from pathlib import Path

from gridagent.node.exits.notes import folder_of
from gridagent.node.exits.process import identity
from gridagent.node.exits.tracker import KEPT_S, Exits
from gridagent.node.users.allowance import CONNECTIONS_MAX, Allowance
from gridagent.node.users.folders import RECORDS_FOLDER, guest_folder, make_guest_folder
from gridagent.node.users.names import USERS_FOLDER
from gridagent.node.users.untrusted import files_in
from gridagent.runner.registry import PARKING, supervisors_in
from gridagent.wire import RankExit, SupervisorStatus


class Account:
    """That of a guest or, without a uid, the one that root and the agent's user share."""

    def __init__(self, socket: Path, uid: int | None) -> None:
        folder = socket.parent if uid is None else guest_folder(socket, uid)
        self.socket, self.uid, self.allowance = socket, uid, Allowance()
        self.launch_folder = folder / "launch"
        self._notes = folder_of(folder / socket.name)
        self._records = self._notes if uid is None else folder / RECORDS_FOLDER
        self.exits = Exits(self._notes, uid, self._records)
        self._processes: dict[str, tuple[int, str]] = {}  #: session -> pid and identity

    def admit(self, session: str, pid: int, live: Collection[str]) -> bool:
        """Count a guest's session, unless it has too many. One counts for as long as its process runs."""
        if session not in self._processes:
            self._processes = {
                name: (number, known)
                for name, (number, known) in self._processes.items()
                if name in live or (known and identity(number) == known)
            }
            if len(self._processes) >= CONNECTIONS_MAX:
                return False
            self._processes[session] = pid, identity(pid)
        return True

    def supervisors(self) -> list[SupervisorStatus]:
        return supervisors_in(self.launch_folder, self.uid)

    def is_idle(self) -> bool:
        """Return whether nothing is left to report of it."""
        if self.allowance.connections:
            return False
        with contextlib.suppress(OSError):
            if any(time.time() - folder.stat().st_mtime < KEPT_S for folder in (self._records, self._notes)):
                return False
        return not self.supervisors()


class Accounts:
    """The accounts at the agent that listens on `socket`. The socket in a Job's folder has further ones."""

    def __init__(self, socket: Path) -> None:
        self._socket = socket
        self._accounts: dict[tuple[Path, int | None], Account] = {}
        self.find_at(socket)

    def find_at(self, socket: Path) -> None:
        """Add the accounts that have a folder beside this socket."""
        names = (path.name for path in files_in(socket.parent / USERS_FOLDER, None))
        for uid in (None, *map(int, filter(str.isdecimal, names))):
            self.of(uid, socket)

    def __iter__(self) -> Iterator[Account]:
        return iter(list(self._accounts.values()))

    def of(self, uid: int | None, socket: Path | None = None) -> Account:
        key = socket or self._socket, uid
        if key not in self._accounts:
            self._accounts[key] = Account(*key)
        return self._accounts[key]

    def open(self, uid: int | None, socket: Path | None = None) -> Account:
        """Return the account of a user who has connected, with its folder. Raises `OSError`."""
        if uid is not None:
            make_guest_folder(socket or self._socket, uid)
        return self.of(uid, socket)

    def sweep(self, sessions: Collection[str]) -> None:
        """Judge the processes that have ended, and stop reading the folders of users who have long left."""
        for account in self:
            account.exits.sweep(sessions)
            if (key := (account.socket, account.uid)) != (self._socket, None) and account.is_idle():
                del self._accounts[key]

    def exits(self) -> list[RankExit]:
        """Return each user's newest exits, oldest first."""
        return sorted((e for account in self for e in account.exits.recent()), key=lambda e: e.t_unix_s)

    def exiting(self) -> list[str]:
        return sorted(job for account in self for job in account.exits.exiting())

    def parking(self) -> list[str]:
        """Return `NodeStatus.parking`."""
        tasks = (
            task for account in self for task in supervisors_in(account.launch_folder, account.uid, PARKING)
        )
        return [task.job for task in tasks]

    def supervisors(self) -> list[SupervisorStatus]:
        return [supervisor for account in self for supervisor in account.supervisors()]
