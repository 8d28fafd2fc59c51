"""Say whose the processes on the GPUs are. Done on request, since only a person reads it."""

import contextlib
import pwd
from collections.abc import Mapping
from pathlib import Path

from msgspec.structs import replace

from gridagent.telemetry.gpu.worker import Processes
from gridagent.wire import DeviceReport, GpuProcess, NodeStatus


def with_processes(
    report: DeviceReport, found: Mapping[str, Processes], status: NodeStatus, root: Path
) -> DeviceReport:
    """Add the processes to the GPUs that have a current count. `root` contains /proc. May block."""
    roles = {spare.pid: "spare" for spare in status.spares if spare.connected}
    roles |= {rank.pid: f"{rank.job}/{rank.rank}" for rank in status.ranks if rank.connected}
    listed = {
        name: replace(
            gpu, processes=[_process(pid, mib, roles.get(pid, ""), root) for pid, mib in found[name]]
        )
        for name, gpu in report.devices.items()
        if name in found and "processes" in gpu.values
    }
    return replace(report, devices=report.devices | listed)


def _process(pid: int, mem_used_mib: int | None, role: str, root: Path) -> GpuProcess:
    folder, name, user = root / "proc" / str(pid), "", ""
    with contextlib.suppress(OSError, KeyError):  # it has ended, is hidden, or its user has no name here
        name = (folder / "comm").read_text(errors="replace").strip()
        user = str(folder.stat().st_uid)
        user = pwd.getpwuid(int(user)).pw_name
    return GpuProcess(pid=pid, mem_used_mib=mem_used_mib, name=name, user=user, role=role)
