"""fabric.setup: give the node its lanes and MPTCP, or undo that. Each inverse is saved before its change."""

import asyncio
import threading
from pathlib import Path
from typing import Any

import msgspec

from gridagent.common.home import AgentConfig
from gridagent.common.identity import write_file
from gridagent.errors import OpFailed
from gridagent.node.fabric.changes import Change, Host, needed
from gridagent.node.fabric.host import read_host, resolved, run
from gridagent.node.ops import arguments
from gridagent.wire import OpRequest, plain
from gridagent.wire.fabric import Setup, SetupRequest

_QUEUE_NOTE = (
    "all that the kernel sends on these devices then passes one queue with this rate, which can slow a"
    " job's TCP traffic; RDMA bypasses it"
)


class HostSetup:
    """The changes of this boot; a reboot clears them. Methods raise `OpFailed`."""

    def __init__(self, path: Path, config: AgentConfig, boot: str) -> None:
        self._path, self._config, self._boot = path, config, boot
        self._lock = threading.RLock()

    def check(self, request: OpRequest) -> None:
        """Raise `Refused` for invalid args."""
        arguments(request, SetupRequest)

    async def run(self, request: OpRequest) -> Any:
        """Return the `Setup` that was carried out."""
        return plain(await asyncio.to_thread(self._carry_out, arguments(request, SetupRequest)))

    def plan(self, request: SetupRequest) -> tuple[Setup, list[Change]]:
        """Return what the request would do."""
        with self._lock:
            host, made = self._host(), self._made()
        if request.undo:
            chosen = [change for change in made if request.only in ("", change.part)]
            notes = [f"{c.setting} was changed since, and stays" for c in chosen if not _holds(c, host)]
            return Setup([c.inverse for c in reversed(chosen) if _holds(c, host)], notes), chosen
        if any(not change.finished and _holds(change, host) for change in made):
            raise OpFailed(f"a set-up was interrupted: run `gridctl fabric undo {self._config.node}` first")
        found = list(needed(host, self._addresses(), request))
        changes = [one for one in found if isinstance(one, Change)]
        notes = [
            f"the queue of {device} is now {host.settings.get(f'queue of {device}', 'the default')}"
            for device in dict.fromkeys(host.devices.values())
        ]
        if any(change.part == "queues" for change in changes):
            notes.append(_QUEUE_NOTE)
        commands = [command for change in changes for command in change.commands]
        return Setup(commands, notes, [one for one in found if isinstance(one, str)]), changes

    def _carry_out(self, request: SetupRequest) -> Setup:
        with self._lock:
            setup, changes = self.plan(request)
            if request.shown != setup.commands:
                raise OpFailed("its network has changed since the commands were shown: look at them again")
            (self._undo if request.undo else self._apply)(changes)
            return setup

    def _apply(self, changes: list[Change]) -> None:
        earlier = self._made(without=changes)
        self._save(earlier + changes)
        try:
            for change in changes:
                for command in change.commands:
                    run(command)
                change.finished = True
        except OpFailed as error:
            self._undo(changes)
            raise OpFailed(f"{error}. What had been changed is undone") from error
        self._save(earlier + changes)

    def _undo(self, changes: list[Change]) -> None:
        host = self._host()
        for change in reversed(changes):
            if _holds(change, host):
                run(change.inverse)
        self._save(self._made(without=changes))

    def _addresses(self) -> list[str]:
        return list(map(resolved, self._config.all_addresses))

    def _host(self) -> Host:
        return read_host(self._addresses(), Path(self._config.sysroot))

    def _made(self, without: list[Change] | None = None) -> list[Change]:
        try:
            by_boot = msgspec.json.decode(self._path.read_bytes(), type=dict[str, list[Change]])
        except FileNotFoundError:
            return []
        except (OSError, ValueError, msgspec.MsgspecError) as error:
            raise OpFailed(f"{self._path} is damaged ({error}): remove it, and check `tc qdisc`") from error
        settings = {change.setting for change in without or ()}
        return [change for change in by_boot.get(self._boot, []) if change.setting not in settings]

    def _save(self, changes: list[Change]) -> None:
        write_file(self._path, msgspec.json.encode({self._boot: changes}), 0o600)


def _holds(change: Change, host: Host) -> bool:
    return host.settings.get(change.setting) == change.value
