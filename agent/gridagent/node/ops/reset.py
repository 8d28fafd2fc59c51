"""node.reset: reset a GPU or reboot the node with the site's own command. This cannot be undone.

The node must be cordoned and have no rank or spare. A request names one boot and is obsolete once the node
has rebooted. If the agent died during a reboot, a new boot ID shows that it took place; an interrupted GPU
reset is reported as unknown. The command outlives the agent and holds a lock, which keeps a later agent from
reading the GPUs or starting another command.
"""

import asyncio
import contextlib
import fcntl
import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from gridagent.common.home import AgentConfig
from gridagent.common.locks import hold_lock
from gridagent.common.redact import redacted_text
from gridagent.errors import OpFailed, Refused
from gridagent.inject.memfd import memfd_create
from gridagent.node.ops import arguments
from gridagent.node.ops.cordon import Cordons
from gridagent.node.ops.evidence import CollectEvidence
from gridagent.node.ops.oplog import OpLog
from gridagent.node.sessions.server import Sessions
from gridagent.node.telemetry.gpu.source import Gpus
from gridagent.node.telemetry.prometheus import Samples
from gridagent.node.telemetry.spool import Spool
from gridagent.wire import OpRequest, ResetReport, plain

KIND = "node.reset"
OUTPUT_BYTES_MAX = 4096
POLL_S = 0.05
#: Longer than a source waits for its library, after which it releases all GPUs anyway.
GPU_RELEASE_S = 40.0
#: Output beyond this is dropped.
MEMORY_BYTES_MAX = 1 << 20
NOT_BEGUN = 127
#: The longest that an earlier agent's command keeps the sources from reading the GPUs.
EARLIER_COMMAND_WAIT_S = 1800.0

_STILL_RUNNING = "a reset or reboot command started by a previous agent is still running"
#: Rank states in which the process or its job still uses this node.
_LIVE_STATES = ("training", "standing", "frozen")
_GPU = re.compile(r"gpu:([0-9]{1,4})")
#: A driver's name for a GPU, which no command can mistake for an option.
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9:._-]{0,99}")


class _Reset(msgspec.Struct):
    boot: str
    device: str = ""
    uuid: str = ""  #: the intended GPU, if known: `device` is only an index
    pci: str = ""


class ResetNode:
    """node.reset. `gpus` are the sources that keep GPUs open and must release them during the command."""

    def __init__(
        self,
        config: AgentConfig,
        boot: str,
        sessions: Sessions,
        cordons: Cordons,
        samples: Samples,
        spool: Spool,
        evidence: CollectEvidence,
        gpus: Sequence[Gpus],
        lock: Path,
    ) -> None:
        self._config, self._boot, self._lock = config, boot, lock
        self._sessions, self._cordons = sessions, cordons
        self._samples, self._spool = samples, spool
        self._evidence, self._gpus = evidence, gpus

    def resolve_interrupted(self, log: OpLog) -> None:
        """Mark an earlier agent's interrupted reboots as done if the boot ID has changed."""
        for entry in log.entries.values():
            args = entry.request.args
            interrupted = (entry.request.kind, entry.status.state) == (KIND, "interrupted")
            if interrupted and not args.get("device") and args["boot"] != self._boot:
                report = ResetReport(text="the node has since rebooted", t_unix_s=time.time())
                log.end(entry, "agent", value=plain(report))

    async def wait_for_earlier_command(self) -> None:
        """Pause the GPU sources while a command that an earlier agent started is still running."""
        if not _is_held(self._lock):
            return
        end_s = time.monotonic() + EARLIER_COMMAND_WAIT_S
        self._spool.append("note", {"text": f"{_STILL_RUNNING}: GPU telemetry is paused"})
        async with contextlib.AsyncExitStack() as stack:
            for source in self._gpus:
                await stack.enter_async_context(source.release_gpus(EARLIER_COMMAND_WAIT_S))
            while _is_held(self._lock) and time.monotonic() < end_s:
                await asyncio.sleep(POLL_S)
        ended = "is still running" if _is_held(self._lock) else "has ended"
        self._spool.append("note", {"text": f"the earlier reset command {ended}: GPU telemetry resumed"})

    def check(self, request: OpRequest) -> None:
        """Raise `Refused`: no-command, not-idle, starting, busy, or bad-request for another boot or GPU."""
        args = arguments(request, _Reset)
        command = self._command(args)
        if args.boot != self._boot:
            raise Refused(
                "bad-request",
                f"the current boot is {self._boot}, but the request is for boot {args.boot[:64]!a}",
            )
        self.check_idle(command)

    def check_idle(self, command: Sequence[str]) -> None:
        """Raise `Refused` unless this command, which needs the node to itself, can run now."""
        if not self._cordons.state.owner:
            raise Refused("not-idle", "this node is not cordoned: new work may start on it at any time")
        if not self._sessions.complete:
            raise Refused("starting", "processes of the previous agent may still reconnect")
        self._refuse_processes()
        if name := self._evidence.running:
            raise Refused(
                "busy", f"this would destroy evidence that {name} is collecting: wait for it to finish"
            )
        if _is_held(self._lock):
            raise Refused("busy", f"{_STILL_RUNNING}: check the node's process list")
        if not shutil.which(command[0]):
            raise Refused("no-command", f"{command[0]} (from agent.toml) is not found or not executable")

    def _refuse_processes(self) -> None:
        for rank in self._sessions.ranks():
            if rank.state in _LIVE_STATES:
                text = f"rank {rank.rank} of {rank.job} (process {rank.pid}) is {rank.state} here"
                raise Refused("not-idle", f"{text}: move it away first (`gridctl swap plan`)")
        for spare in self._sessions.spares():
            raise Refused("not-idle", f"a spare is {spare.state} here: stop its process {spare.pid} first")

    def _command(self, args: _Reset) -> list[str]:
        """Return the command line to run. Raises `Refused`."""
        if not args.device:
            if not self._config.reboot:
                raise Refused("no-command", missing_command_text("reboot", '["systemctl", "reboot"]'))
            return self._config.reboot
        if not self._config.reset_gpu:
            example = '["nvidia-smi", "--gpu-reset", "-i", "{uuid}"]'
            raise Refused("no-command", missing_command_text("reset_gpu", example))
        match = _GPU.fullmatch(args.device)
        if match is None:
            raise Refused("bad-request", f"invalid GPU {args.device[:64]!a}; expected gpu:N")
        names = self._samples.about(args.device) | {"index": match[1]}
        for name, expected in (("uuid", args.uuid), ("pci", args.pci)):
            if expected and names[name] != expected:
                text = f"{args.device} is now {names[name] or 'an unidentified GPU'}"
                raise Refused("bad-request", f"{text}, expected {expected[:64]!a}: plan again")
        return [self._fill_placeholders(word, names, args.device) for word in self._config.reset_gpu]

    def _fill_placeholders(self, word: str, names: dict[str, str], device: str) -> str:
        for name in ("uuid", "pci", "index"):
            if (placeholder := f"{{{name}}}") in word:
                if not _NAME.fullmatch(names[name]):
                    text = f"reset_gpu in agent.toml needs the {name} of {device}, but no source reported it"
                    raise Refused("no-command", f"{text}: use {{index}} for the GPU's number")
                word = word.replace(placeholder, names[name])
        return word

    async def run(self, request: OpRequest) -> Any:
        """Return a `ResetReport`. Raises `OpFailed` if the command was killed, so its effect is unknown."""
        args = arguments(request, _Reset)
        try:
            command = self._command(args)
        except Refused as error:
            return plain(_not_begun(error))
        note = None if args.device else {"action": "reboot", "text": f"requested by {request.who}"}
        return plain(await self.run_exclusive(command, request.deadline_s, note))

    async def run_exclusive(
        self,
        command: Sequence[str],
        deadline_s: float,
        note: dict[str, str] | None = None,
        *,
        watched: bool = False,
    ) -> ResetReport:
        """Run a command that needs the node to itself. Raises `OpFailed` if it had to be killed.

        `note` is appended to the stream first. With `watched`, the sources keep the GPUs open.
        """
        end_s = time.monotonic() + deadline_s
        async with contextlib.AsyncExitStack() as stack:
            try:
                for source in [] if watched else self._gpus:
                    await stack.enter_async_context(source.release_gpus(min(GPU_RELEASE_S, deadline_s / 2)))
                self._refuse_processes()  # one may have started meanwhile
            except (Refused, TimeoutError) as error:
                return _not_begun(error)
            if note:
                self._spool.append("note", note)
            return await _run_command(command, end_s - time.monotonic(), self._lock)


def _not_begun(why: Exception | str) -> ResetReport:
    return ResetReport(status=NOT_BEGUN, text=f"not begun: {why}", t_unix_s=time.time(), begun=False)


def missing_command_text(key: str, example: str) -> str:
    """Return the message for a command that agent.toml lacks."""
    return f"no command configured on this node: add {key} = {example} to agent.toml and restart the agent"


def _is_held(path: Path) -> bool:
    try:
        with hold_lock(path):
            return False
    except BlockingIOError:
        return True


async def _run_command(command: Sequence[str], limit_s: float, lock: Path) -> ResetReport:
    """Run the command and return its exit status (`NOT_BEGUN` if it cannot start) and output.

    It writes to a memfd and keeps running if the agent dies. Raises `OpFailed` if it had to be killed.
    """
    with open(memfd_create("output"), "rb", buffering=0) as output, hold_lock(lock) as held:
        fcntl.fcntl(output, fcntl.F_SETFL, os.O_APPEND)
        try:
            child = subprocess.Popen(
                command,
                cwd="/",
                env={"PATH": os.environ.get("PATH", os.defpath), "LC_ALL": "C"},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                pass_fds=[held],
            )
        except OSError as error:
            return _not_begun(f"cannot run {command[0]}: {error.strerror}")
        end_s, first = time.monotonic() + limit_s, b""
        while child.poll() is None and time.monotonic() < end_s:
            await asyncio.sleep(POLL_S)
            if os.fstat(output.fileno()).st_size > MEMORY_BYTES_MAX:
                first = first or os.pread(output.fileno(), OUTPUT_BYTES_MAX, 0)
                os.ftruncate(output.fileno(), 0)
        first = first or os.pread(output.fileno(), OUTPUT_BYTES_MAX, 0)
    printed = redacted_text(first.decode(errors="replace")).strip()
    if child.returncode is None:
        with contextlib.suppress(OSError):
            os.killpg(child.pid, signal.SIGKILL)
        text = f"{command[0]} timed out after {limit_s:.0f} s and was killed: its effect is unknown"
        raise OpFailed(f"{text}. Output: {printed or 'none'}")
    return ResetReport(status=child.returncode, text=printed, t_unix_s=time.time(), begun=True)
