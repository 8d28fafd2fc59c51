"""Cordons: whether new work may come to this node, and who decided. Persisted across restarts."""

import contextlib
from pathlib import Path
from typing import Any

import msgspec

from gridagent.common.home import Home
from gridagent.common.host.reserve import with_reserve
from gridagent.common.identity import write_file
from gridagent.errors import ConfigError, Refused
from gridagent.node.ops import arguments
from gridagent.node.users.job_folders import show_to_jobs
from gridagent.wire import OpRequest

GRIDCTL = "gridctl"


class CordonState(msgspec.Struct, frozen=True):
    """The stored cordon. An empty `owner` means that there is none."""

    owner: str = ""
    reason: str = ""
    quarantined: bool = False


class _Cordon(msgspec.Struct):
    reason: str
    owner: str = GRIDCTL
    quarantine: bool = False


class _Uncordon(msgspec.Struct):
    owner: str = GRIDCTL


class Cordons:
    """The node's cordon state. Raises `ConfigError` if its file is damaged."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.state = CordonState()
        if path.exists():
            try:
                self.state = msgspec.json.decode(path.read_bytes(), type=CordonState)
            except (OSError, msgspec.MsgspecError) as error:
                raise ConfigError(
                    f"{path} is damaged ({error}); remove it, then cordon again if needed"
                ) from error
        self._show_pods()

    def _show_pods(self) -> None:
        """Pods park no spares on a cordoned node, and have no certificate with which to ask."""
        flag = Home(self._path.parent).cordon_flag
        with contextlib.suppress(OSError):  # there are no pods; or the disk is full, and plans still refuse
            if self.state.owner:
                flag.touch(exist_ok=False)
            else:
                flag.unlink()
        show_to_jobs(flag)

    def set(self, state: CordonState) -> dict[str, Any]:
        """Apply a state; return it with the previous one, which an undo needs. Raises `OSError`."""
        before = self.state
        with_reserve(self._path.parent, lambda: write_file(self._path, msgspec.json.encode(state), 0o600))
        self.state = state
        self._show_pods()
        return {"before": msgspec.to_builtins(before), "now": msgspec.to_builtins(state)}


class Cordon:
    """node.cordon: cordon the node. An existing cordon of another owner is kept."""

    def __init__(self, cordons: Cordons) -> None:
        self._cordons = cordons

    def check(self, request: OpRequest) -> None:
        """Raise `Refused` if no owner is given."""
        if not arguments(request, _Cordon).owner:
            raise Refused("bad-request", "node.cordon needs an owner")

    async def run(self, request: OpRequest) -> Any:
        """Return the previous and the new state."""
        args, before = arguments(request, _Cordon), self._cordons.state
        state = CordonState(args.owner, args.reason, args.quarantine)
        if before.owner not in ("", args.owner):
            state = CordonState(before.owner, before.reason, before.quarantined or args.quarantine)
        return self._cordons.set(state)


class Uncordon:
    """node.uncordon: lift a cordon of the same owner, and any quarantine with it."""

    def __init__(self, cordons: Cordons) -> None:
        self._cordons = cordons

    def check(self, request: OpRequest) -> None:
        """Raise `Refused` if the cordon has another owner."""
        args, state = arguments(request, _Uncordon), self._cordons.state
        if state.owner not in ("", args.owner):
            raise Refused(
                "not-owner",
                f"{state.owner} cordoned this node ({state.reason}); only {state.owner} can uncordon it",
            )

    async def run(self, request: OpRequest) -> Any:
        """Return the previous and the new state."""
        return self._cordons.set(CordonState())
