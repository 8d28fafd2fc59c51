"""gpu.cap: lowers a GPU's power limit, or puts back what it was. That is on the disk before it changes."""

import asyncio
import contextlib
import sys
from pathlib import Path
from subprocess import PIPE
from typing import Any

import msgspec
from msgspec.structs import replace

from gridagent.errors import ConfigError, OpFailed
from gridagent.identity import write_file
from gridagent.ops import arguments
from gridagent.wire import OpRequest, PowerCap


class PowerCaps:
    """Those of this boot, by UUID: a driver forgets them with it. Raises `ConfigError` on a damaged file."""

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
                f"{path} is damaged ({error}); remove it, and see `nvidia-smi -q -d POWER`"
            ) from None

    def check(self, request: OpRequest) -> None:
        """Raises `Refused`."""
        arguments(request, PowerCap)

    async def run(self, request: OpRequest) -> Any:
        """Returns the limit in force. A restore leaves one alone that somebody else has set since ours."""
        wanted = arguments(request, PowerCap)
        ours = self.caps.get(wanted.uuid)
        if not (ours or wanted.limit_w):
            return {}
        now_w = await _limit_w(wanted)
        before_w = ours.before_w if ours and ours.limit_w == now_w else now_w
        if wanted.limit_w >= before_w:
            raise OpFailed(f"{wanted.device} has a limit of {before_w:g} W: a cap lies below that")
        if not wanted.limit_w:
            now_w = now_w if now_w == before_w else await _limit_w(wanted, before_w)
            self._keep(wanted.uuid, None)
            return {"limit_w": now_w}
        self._keep(wanted.uuid, replace(wanted, before_w=before_w))
        try:
            now_w = await _limit_w(wanted, wanted.limit_w)
        except OpFailed:
            self._keep(wanted.uuid, ours)
            raise
        self._keep(wanted.uuid, replace(wanted, limit_w=now_w, before_w=before_w))
        return {"limit_w": now_w}

    def _keep(self, uuid: str, cap: PowerCap | None) -> None:
        caps = {name: its for name, its in {**self.caps, uuid: cap}.items() if its}
        write_file(self._path, msgspec.json.encode({self._boot: caps}), 0o600)
        self.caps = caps


async def _limit_w(gpu: PowerCap, new_w: float = 0.0) -> float:
    """In a process of its own: NVML hangs with the GPU."""
    words = ["-m", "gridagent.ops.power_child", gpu.device.removeprefix("gpu:"), gpu.uuid, str(new_w)]
    child = await asyncio.create_subprocess_exec(sys.executable, *words, stdout=PIPE, stderr=PIPE)
    try:
        out, said = await child.communicate()
    finally:
        with contextlib.suppress(ProcessLookupError):
            child.kill()
    if child.returncode:
        raise OpFailed(f"{gpu.device}: {said.decode(errors='replace').strip()[-300:]}")
    return float(out)
