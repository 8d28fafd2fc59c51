"""Find out, before an agent runs, whether it will be able to monitor the node's GPUs."""

import contextlib
import socket
import subprocess
import sys

import msgspec

from gridagent.common.plural import plural

#: Enough for NVML to wake eight idle GPUs.
DEADLINE_S = 10.0
_REAP_S = 1.0


def why_unmonitored(sysroot: str = "/", deadline_s: float = DEADLINE_S) -> str:
    """Return a sentence about GPUs on the PCI bus that cannot be monitored, and why; "" if there are none.

    Without GPUs it reads only /sys. Seeing fewer GPUs than the bus has is normal for a job, and no reason.
    """
    from gridagent.node.telemetry.coverage import gpus_on_bus, may_discover

    for source, count in gpus_on_bus(sysroot).items() if may_discover() else ():
        if why := _why_unreadable(source, deadline_s):
            return f"nothing monitors this node's {plural(count, 'GPU')}: {why}"
    return ""


def _why_unreadable(source: str, deadline_s: float) -> str:
    from gridagent.node.telemetry.gpu.worker import Failed, Message, Ready

    try:
        answer = msgspec.json.decode(_first_line(source, deadline_s), type=Message)
    except TimeoutError:
        return f"the driver has not answered within {deadline_s:g} s"
    except OSError as error:
        return f"their reader cannot be started: {error}"
    except msgspec.MsgspecError:
        return "their reader has crashed"
    if isinstance(answer, Failed):
        return answer.text
    if isinstance(answer, Ready) and not answer.gpus:
        return "the driver shows none of them to this process"
    return ""


def _first_line(source: str, deadline_s: float) -> bytes:
    """Start the agent's own reader. It is a process, because a driver can hang in the kernel."""
    ours, theirs = socket.socketpair()
    with ours, ours.makefile("rb") as lines:
        with theirs:
            reader = subprocess.Popen(
                [sys.executable, "-P", "-m", f"gridagent.node.telemetry.gpu.{source}_child"],
                stdin=theirs.fileno(),
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )
        try:
            ours.settimeout(deadline_s)
            return lines.readline()
        finally:
            reader.kill()
            with contextlib.suppress(subprocess.TimeoutExpired):
                reader.wait(_REAP_S)
