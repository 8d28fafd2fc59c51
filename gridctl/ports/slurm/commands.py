"""Run Slurm's commands, each with a timeout because they hang while slurmctld is down."""

import asyncio
import contextlib
import os
import pwd
import re
import tempfile
import time
from collections import defaultdict
from subprocess import DEVNULL, PIPE

import msgspec

from gridagent.common import squeue
from gridctl.errors import ConfigError, Refused
from gridctl.model.cluster.hostlist import Expander, compress
from gridctl.model.cluster.slurm import Reservation, SlurmAccess
from gridctl.ports.slurm.shapes import RESUMED, SlurmUnreachable

#: Unset for commands: a user's defaults could hide jobs or narrow a signal, and jobs must not inherit ours.
_PERSONAL = ("SINFO_", "SQUEUE_", "SCANCEL_", "SCONTROL_", "SBATCH_", "GRIDCTL_")
_UNREACHABLE = re.compile("Unable to contact|timed out|Zero Bytes|Connection re|standby mode", re.IGNORECASE)
_FIELD = re.compile(r"(\w+)=(.*?)(?= \w+=|\s*$)")
_RESERVATION_FIELDS = {
    "ReservationName": "name",
    "Nodes": "node_list",
    "StartTime": "start_time",
    "EndTime": "end_time",
    "Flags": "flags",
}


class Commands:
    """Slurm's commands. Raises `SlurmUnreachable`, `Refused`, or `ConfigError` if Slurm is not installed."""

    def __init__(self, access: SlurmAccess) -> None:
        self.access, self.user_id = access, os.getuid()
        self._timeout_s = access.timeout_s
        self._environment = {
            name: value for name, value in os.environ.items() if not name.startswith(_PERSONAL)
        }
        if access.conf:
            self._environment["SLURM_CONF"] = access.conf

    async def read(self, what: str) -> bytes:
        """Return nodes, jobs or reservations as JSON.

        scontrol has no JSON output before 23.02, and sinfo's has a different format from then on.
        """
        if what == "jobs":
            return await self._run("squeue", "--all", "--json")
        if what == "reservations":
            rows = await self._rows("reservation", "ReservationName")
            found = [{key: row.get(field) for field, key in _RESERVATION_FIELDS.items()} for row in rows]
            return msgspec.json.encode({what: found})
        if b" 22." in await self._run("sinfo", "--version"):
            return await self._run("sinfo", "--all", "--json")
        return await self._run("scontrol", "--all", "--json", "show", "nodes")

    async def signal(self, job: int, name: str) -> None:
        """Send a signal to the tasks of all steps of a job."""
        await self._run("scancel", f"--signal={name}", str(job))

    async def topology(self) -> tuple[dict[str, list[str]], dict[str, str]]:
        """Return each node's switches, from its leaf switch upwards, and each node's block."""
        switches, blocks, expand = defaultdict(list), {}, Expander()
        rows = await self._rows("topology", "SwitchName", "BlockName")
        for row in sorted(rows, key=lambda row: int(row.get("Level", 0))):
            for name in _nodes(expand, row.get("Nodes", ""), "topology"):
                if "BlockName" in row:
                    blocks[name] = row["BlockName"]
                else:
                    switches[name].append(row["SwitchName"])
        return switches, blocks

    async def steps(self) -> dict[int, dict[str, list[str]]]:
        """Return the steps by job id; see `SlurmJob.steps`."""
        found: dict[int, dict[str, list[str]]] = defaultdict(dict)
        expand = Expander()
        for line in (
            (await self._run("squeue", "--all", "--steps", "-hO", "jobid:|,stepid:|,nodes:")).decode().split()
        ):
            job, step, nodes = line.split("|")
            found[int(job)][step.rpartition(".")[2]] = _nodes(expand, nodes, "steps")
        return found

    async def job_rows(self, ids: list[str]) -> dict[str, squeue.QueuedJob]:
        """Return those of these jobs that Slurm still knows. Asking for a few is quick on any cluster."""
        try:
            return squeue.parse((await self._run(*squeue.command(ids))).decode(errors="replace"))
        except ValueError as error:
            raise SlurmUnreachable(f"squeue returned an unrecognized format: {error}") from None
        except Refused as error:
            if squeue.UNKNOWN_JOB not in error.text:
                raise
            return {}

    async def graces_s(self, partitions: set[str]) -> dict[str, float]:
        """Return for each partition the time from a preemption's SIGTERM to SIGKILL."""
        config = (await self._run("scontrol", "show", "config")).decode(errors="replace")
        kill_wait = re.search(r"^KillWait\s*=\s*([0-9]+)", config, re.MULTILINE)
        rows = {row["PartitionName"]: row for row in await self._rows("partition", "PartitionName")}
        graces = {name: rows.get(name, {}).get("GraceTime", "") for name in partitions}
        wait_s = float(kill_wait[1]) if kill_wait else 0.0
        return {name: wait_s + (float(text) if text.isdecimal() else 0.0) for name, text in graces.items()}

    async def preemptions_max(self) -> int:
        """Return `Allocation.preemptions_max`."""
        return squeue.preemptions_max(
            (await self._run("scontrol", "show", "config")).decode(errors="replace")
        )

    async def token(self) -> str:
        """Return a JWT for the current account, valid for two minutes."""
        return (await self._run("scontrol", "token", "lifespan=120")).decode()

    async def drain(self, names: list[str], reason: str) -> None:
        """Drain nodes; their running jobs continue."""
        await self._run(
            "scontrol", "update", f"NodeName={compress(names)}", "State=DRAIN", f"Reason={reason}"
        )

    async def down(self, name: str, reason: str) -> None:
        """Set a node down at once, which ends its jobs; see `runbook/slurm/allocations.py`."""
        await self._run("scontrol", "update", f"NodeName={name}", "State=DOWN", f"Reason={reason}")

    async def script(self, job: int) -> str:
        """Return a job's batch script as submitted."""
        return (await self._run("scontrol", "write", "batch_script", str(job), "-")).decode(errors="replace")

    async def submit(self, name: str, node: str, script: str) -> None:
        """Submit a single-node job to `node`; its output is written beside its script."""
        folder = os.path.dirname(script := os.path.abspath(script))
        await self._run("sbatch", "-N1", f"-w{node}", f"-J{name}", f"-D{folder}", "--no-requeue", script)

    async def cancel(self, job: int) -> None:
        """Cancel a job. It is not an error if the job has already ended."""
        await self._run("scancel", "--quiet", str(job))

    async def shrink(self, job: int, names: list[str]) -> None:
        """Shrink a job to these nodes, killing its tasks on the others."""
        with tempfile.TemporaryDirectory() as folder:  # scontrol leaves scripts behind
            await self._run("scontrol", "update", f"JobId={job}", f"NodeList={compress(names)}", cwd=folder)

    async def resume(self, names: list[str]) -> None:
        """Resume nodes, no matter who took them out of service."""
        await self._run(
            "scontrol", "update", f"NodeName={compress(names)}", "State=RESUME", f"Reason={RESUMED}"
        )

    async def reboot(self, names: list[str], reason: str) -> None:
        """Reboot nodes after their jobs end; keep them down, or Slurm would resume even drained ones."""
        await self._run("scontrol", "reboot", "ASAP", "nextstate=DOWN", f"reason={reason}", compress(names))

    async def reserve(self, reservation: Reservation) -> None:
        """Create a reservation for the current account."""
        times = (
            time.strftime("%FT%T", time.gmtime(t_unix_s))
            for t_unix_s in (reservation.start_unix_s, reservation.end_unix_s)
        )
        await self._run(
            *(
                "scontrol",
                "create",
                f"ReservationName={reservation.name}",
                f"Nodes={compress(reservation.nodes)}",
            ),
            *(f"StartTime={next(times)}", f"EndTime={next(times)}"),
            *(f"Users={pwd.getpwuid(os.getuid()).pw_name}", f"Flags={','.join(reservation.flags)}"),
        )

    async def unreserve(self, name: str) -> None:
        """Delete a reservation, no matter who created it."""
        await self._run("scontrol", "delete", f"ReservationName={name}")

    async def _rows(self, what: str, *first: str) -> list[dict[str, str]]:
        lines = (await self._run("scontrol", "-o", "show", what)).decode(errors="replace").split("\n")
        rows = (_FIELD.findall(line) for line in lines if line.partition("=")[0] in first)
        return [{name: value for name, value in row if value != "(null)"} for row in rows]

    async def _run(self, *words: str, cwd: str | None = None) -> bytes:
        # A job would inherit them.
        environment = self._environment | ({} if words[0] == "sbatch" else squeue.TIMES)
        try:
            child = await asyncio.create_subprocess_exec(
                *words, stdin=DEVNULL, stdout=PIPE, stderr=PIPE, env=environment, cwd=cwd
            )
        except OSError as error:
            raise ConfigError(
                f"fleet.toml has [slurm], but {words[0]} cannot be run: {error.strerror}"
            ) from error
        try:
            stdout, stderr = await asyncio.wait_for(child.communicate(), self._timeout_s)
        except TimeoutError as error:
            raise SlurmUnreachable(
                f"{words[0]} gave no answer within {self._timeout_s:g} s: is slurmctld up?"
            ) from error
        finally:
            if child.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    child.kill()
                await child.communicate()
        why = f"{words[0]}: {(stderr or stdout[:400]).decode(errors='replace').strip()[-400:]}"
        if stderr and _UNREACHABLE.search(why):
            raise SlurmUnreachable(f"{why}: is slurmctld up?")
        if child.returncode:
            raise Refused("slurm-refused", why)
        return stdout


def _nodes(expand: Expander, hostlist: str, what: str) -> list[str]:
    try:
        return expand(hostlist)
    except ValueError as error:
        raise SlurmUnreachable(f"cannot read Slurm's {what}: {error}") from None
