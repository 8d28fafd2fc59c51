"""gpu.cap: lower a GPU's power limit or restore it. The original limit is saved to disk first."""

import asyncio
import contextlib
import sys
from pathlib import Path
from subprocess import PIPE
from typing import Any

import msgspec
from msgspec.structs import replace

from gridagent.common.identity import write_file
from gridagent.errors import ConfigError, OpFailed
from gridagent.node.ops import arguments
from gridagent.wire import OpRequest, PowerCap


class PowerCaps:
    """This boot's power caps by UUID; a reboot clears them. Raises `ConfigError` if the file is damaged."""

    def __init__(self, path: Path, boot: str) -> None:
        self._path, self._boot = path, boot
        self.caps: dict[str, PowerCap] = {}
        try:
            self.caps = msgspec.json.decode(path.read_bytes(), type=dict[str, dict[str, PowerCap]]).get(
                boot, {}
            )
        except FileNotFoundError:
            pass
        except (OSError, msgspec.MsgspecError) as error:
            raise ConfigError(
                f"{path} is damaged ({error}); remove it and check `nvidia-smi -q -d POWER`"
            ) from error

    def check(self, request: OpRequest) -> None:
        """Raise `Refused` for invalid args."""
        arguments(request, PowerCap)

    async def run(self, request: OpRequest) -> Any:
        """Return the resulting limit. A restore keeps a limit that somebody else has set since the cap."""
        cap = arguments(request, PowerCap)
        existing = self.caps.get(cap.uuid)
        if not (existing or cap.limit_w):
            return {}
        now_w = await _limit_w(cap)
        before_w = existing.before_w if existing and existing.limit_w == now_w else now_w
        if cap.limit_w >= before_w:
            raise OpFailed(f"{cap.device} has a limit of {before_w:g} W: a cap must be lower")
        if not cap.limit_w:
            now_w = now_w if now_w == before_w else await _limit_w(cap, before_w)
            self._save_cap(cap.uuid, None)
            return {"limit_w": now_w}
        self._save_cap(cap.uuid, replace(cap, before_w=before_w))
        try:
            now_w = await _limit_w(cap, cap.limit_w)
        except OpFailed:
            self._save_cap(cap.uuid, existing)
            raise
        self._save_cap(cap.uuid, replace(cap, limit_w=now_w, before_w=before_w))
        return {"limit_w": now_w}

    def _save_cap(self, uuid: str, cap: PowerCap | None) -> None:
        caps = {name: entry for name, entry in {**self.caps, uuid: cap}.items() if entry}
        write_file(self._path, msgspec.json.encode({self._boot: caps}), 0o600)
        self.caps = caps


async def _limit_w(gpu: PowerCap, new_w: float = 0.0) -> float:
    """Set the limit if `new_w` is given and return it. Runs in a child process: NVML hangs with the GPU."""
    argv = ["-m", "gridagent.node.ops.power_child", gpu.device.removeprefix("gpu:"), gpu.uuid, str(new_w)]
    child = await asyncio.create_subprocess_exec(sys.executable, *argv, stdout=PIPE, stderr=PIPE)
    try:
        out, err = await child.communicate()
    finally:
        with contextlib.suppress(ProcessLookupError):
            child.kill()
    if child.returncode:
        raise OpFailed(f"{gpu.device}: {err.decode(errors='replace').strip()[-300:]}")
    return float(out)
