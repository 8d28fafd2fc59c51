"""Choose the job of the folder that a launch continues, or create one. Functions raise `OSError`."""

import contextlib
import errno
import hashlib
import itertools
import os
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from gridagent.common.clock import SYSTEM_CLOCK
from gridagent.common.redact import redacted_argv, resembles_secret
from gridagent.job.ports import Clock
from gridagent.wire.heartbeats import Member
from gridctl.common import shared_files
from gridctl.common.job_folder import BEAT_S, JOBS, LEADER_SILENT_S, STALE_S, JobFolder, jobs_in
from gridctl.common.shared_files import Folder
from gridctl.errors import UsageError
from gridctl.launch.notices import LaunchFailed
from gridctl.launch.ports import SYSTEM_PORTS, Ports
from gridctl.launch.records import JobRecord, Start, last_start, members_folder
from gridctl.launch.request import Place
from gridctl.launch.script import Script

_POLL_S = 0.2
_ROOM_BYTES = 256 << 10
#: An issuer lasts 90 days. With a new one at each start, so can each start.
_RENEW_AFTER_S = 86_400.0
_POLICY = """\
# The settings of all jobs in this folder; docs/reference/configuration.md lists them.
# Changes apply to running jobs, but `level` only from a job's next start.
# Recovery is unattended unless you set `auto = false` here. Receivers of pages go into notify.toml.
#
# [[protect]]
# jobs = ["*"]
# checkpoints = "10m"
"""


@dataclass(frozen=True)
class Wish:
    """What the command line says about earlier jobs."""

    name: str = ""  #: --job
    continues: str = ""  #: --continue
    is_fresh: bool = False
    why_no_new_job: str = field(default="", repr=False)  #: the launch may only continue one


@dataclass(frozen=True)
class Choice:
    """The job to start, and a line that says why this one."""

    job: JobFolder
    start: int
    is_new: bool
    note: str


class StillRunning(Exception):
    """These launchers' own job is running. It takes them as spares, or they continue it after its end."""


class AlreadyFinished(Exception):
    """The scheduler has started a job again that has already finished."""


class WasStopped(AlreadyFinished):
    """Kubernetes has started a job again that a person has stopped."""


@dataclass(frozen=True)
class _Known:
    job: JobFolder
    record: JobRecord
    number: int
    start: Start | None

    @property
    def has_finished(self) -> bool:
        ending = self.job.ending(self.number)
        return ending is not None and ending.status == 0


def prepare_folder(top: Path) -> None:
    """Create the folder, which only its owner may enter. Raises `LaunchFailed` if it is not fit for keys."""
    with contextlib.suppress(FileExistsError):
        top.mkdir(mode=0o700)
    for name in (JOBS, "waiting"):
        with contextlib.suppress(FileExistsError):
            (top / name).mkdir(mode=0o700)
        found = (top / name).stat()
        if os.geteuid() not in (0, found.st_uid):  # root may be squashed to another user
            raise LaunchFailed(f"{top} belongs to another user: name a folder of your own with --folder")
        if found.st_mode & 0o077:
            with contextlib.suppress(PermissionError):  # `folder_test` says what follows from that
                (top / name).chmod(0o700)
    for name, text in (("policy.toml", _POLICY), (".gitignore", "*\n")):
        with contextlib.suppress(FileExistsError):
            descriptor = os.open(top / name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
            with open(descriptor, "w", encoding="utf-8") as file:
                file.write(text)


def is_too_full(top: Path) -> bool:
    """Return whether a folder has no room for a job's keys, and no state that a new job would pass over."""
    try:
        with tempfile.TemporaryFile(dir=top if top.is_dir() else top.parent) as file:
            os.posix_fallocate(file.fileno(), 0, _ROOM_BYTES)
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            return not (top / JOBS).is_dir() or all(
                known.has_finished for known in _known(top, None, shared_files)
            )
    return False


def describe(
    script: Script, wish: Wish, world_size: int, *, in_site_fleet: bool, clock: Clock = SYSTEM_CLOCK
) -> JobRecord:
    """Return the record of a job that would run this script."""
    words = script.command
    return JobRecord(
        base=wish.name or script.name,
        command=redacted_argv(words),
        arguments=hashlib.sha256(ascii(words[1:] or words).encode()).hexdigest()[:16],
        files=script.files,
        settings=script.settings,
        variables=script.variables,
        read_variables=script.read_variables,
        has_all_variables=True,
        world_size=world_size,
        in_site_fleet=in_site_fleet,
        created_unix_s=clock.unix_s(),
    )


def difference(old: JobRecord, new: JobRecord, *, is_same_launch: bool = False) -> str:
    """Return what keeps a launch from being the same job as an earlier one; "" if nothing does. Pure.

    With `is_same_launch`, a variable that differs can only be a node's own.
    """
    changed = sorted({name for name, _ in old.files.items() ^ new.files.items()})
    if not is_same_launch:  # one that has appeared since may be the job's own output
        changed += sorted(
            name for name, digest in old.settings.items() if new.settings.get(name, digest) != digest
        )
    variables = sorted({name for name, _ in old.variables.items() ^ new.variables.items()})
    if not (is_same_launch or old.read_variables is None or new.read_variables is None):
        names = {name for name, _ in old.read_variables.items() ^ new.read_variables.items()}
        variables += sorted(name for name in names if old.has_all_variables or not resembles_secret(name))
    if old.arguments != new.arguments:
        return "the arguments differ"
    if changed:
        return f"{changed[0]} has changed"
    if variables:
        return f"{variables[0]} differs"
    if old.world_size != new.world_size:
        return f"the number of ranks was {old.world_size}"
    return "only one of the two is in the site's fleet" if old.in_site_fleet != new.in_site_fleet else ""


def check_not_finished(top: Path, wanted: JobRecord, place: Place, ports: Ports) -> None:
    """Raise `AlreadyFinished` if this allocation has run the same job to its end before."""
    for known in _known(top, wanted.base, ports.files):
        if not (_is_rerun(known, place) and _is_same(known, wanted, place)):
            continue
        if known.has_finished:
            raise AlreadyFinished(known.job.name)
        if place.started_by.replaces_launchers and known.job.stop_request(known.number):
            raise WasStopped(known.job.name)


def was_shared(top: Path, base: str, ports: Ports) -> bool:
    """Return whether several nodes have met in this folder for a job of this name."""
    starts = (known.start for known in _known(top, base, ports.files) if known.start)
    return any(len(start.nodes) > 1 and not start.host for start in starts)


def choose(top: Path, wanted: JobRecord, wish: Wish, place: Place, ports: Ports) -> Choice:
    """Claim the next start of a job. Raises `UsageError`, `StillRunning` or `AlreadyFinished`."""
    check_not_finished(top, wanted, place, ports)
    earlier = _known(top, wanted.base, ports.files)
    same = [known for known in earlier if _is_same(known, wanted, place)]
    of_group = [known for known in earlier if _is_of_group(known, wanted, place)]
    for known in of_group:
        if _is_running(known, place, ports.clock):
            raise StillRunning(known.job.name)
    if wish.continues:
        return _continue_named(top, wanted, wish.continues, place, ports)
    reruns = [known for known in same if _is_rerun(known, place)]
    note = ""
    for known in reruns or ([] if wish.is_fresh else same[:1]):
        if known.has_finished:
            note = f"{known.job.name}, with the same command, has finished"
        elif not _is_running(known, place, ports.clock) and _claim_start(known.job, known.number + 1):
            text = f"it continues its start {known.number}; --fresh would begin a new job instead"
            return Choice(known.job, known.number + 1, False, text)
        elif known in of_group:  # its folder had only stalled during the first look
            raise StillRunning(known.job.name)
        else:
            note = f"{known.job.name}, with the same command, is still running"
    unfinished = (known for known in earlier if known not in same and not known.has_finished)
    if not (note or wish.is_fresh) and (other := next(unfinished, None)):
        name = other.job.name
        why = difference(other.record, wanted)
        note = f"it does not continue {name}, since {why}; `--continue {name}` would"
    if wish.why_no_new_job:
        raise UsageError(wish.why_no_new_job)
    job = create(top, wanted, ports)
    return Choice(job, 1, True, f"it is a new job: {note}" if note else "it is a new job")


def create(top: Path, record: JobRecord, ports: Ports = SYSTEM_PORTS) -> JobFolder:
    """Create a job under the first free name, with its first start claimed."""
    base = record.base
    if record.in_site_fleet:  # there, checkpoints are found by name among the jobs of all the user's folders
        base = f"{base}-{ports.token_hex(3)}"
    taken = set(ports.files.names(top / JOBS))
    for name in itertools.chain([base], (f"{base}-{number}" for number in itertools.count(2))):
        job = JobFolder(top / JOBS / name, ports.files)
        with contextlib.suppress(FileExistsError):
            if name not in taken and name != "fleet":
                job.path.mkdir(mode=0o700)
                break
    make_folders(job)
    _claim_start(job, 1)
    job.files.overwrite(job.record_file, record)
    return job


def make_folders(job: JobFolder) -> None:
    """Create those that a job has from its beginning. A bucket keeps no empty ones."""
    for folder in (job.starts, job.terms, job.checkpoints, job.output, job.home):
        folder.mkdir(mode=0o700, exist_ok=True)
    if newest := job.files.newest(job.starts):
        members_folder(job, newest).mkdir(mode=0o700, exist_ok=True)


def prepare_keys(job: JobFolder) -> None:
    """Give the job a CA, or a fresh issuer. Call it only between two starts. Raises `TrustError` too."""
    from gridctl.trust import Authority

    trust = job.home / "trust"
    if "trust" not in job.files.names(job.home):
        Authority.for_job(trust, job.name.replace(":", "-").strip("._-")[:63] or "job")
        return
    (trust / "lock").unlink(missing_ok=True)  # NFS keeps the lock of a machine that has died
    if (authority := Authority(trust)).issuer_age_s() > _RENEW_AFTER_S:
        authority.renew_issuer(None)


def node_trust(job: JobFolder, node: str, address: str) -> dict[str, bytes]:
    """Return the trust files of a node that cannot reach the job's CA. Raises `TrustError` too."""
    from gridctl.trust import Authority

    with tempfile.TemporaryDirectory() as folder:
        Authority(job.home / "trust").write_own_node(Path(folder), node, address)
        return {file.name: file.read_bytes() for file in Path(folder).iterdir() if file.is_file()}


def has_checkpoint(job: JobFolder) -> bool:
    """Return whether any rank has ever completed its part of a checkpoint, and it is still there."""
    return any(_manifests_below(job.files, job.checkpoints))


def newest_checkpoint_unix_s(job: JobFolder) -> float:
    """Return when a rank last completed its part of a checkpoint; 0 if none has. Raises `OSError`."""
    return max((path.stat().st_mtime for path in _manifests_below(job.files, job.checkpoints)), default=0.0)


def _manifests_below(files: Folder, folder: Path, depth: int = 4) -> Iterator[Path]:
    """They lie in JOB/SERIES/NODE/KEY."""
    for name in files.names(folder):
        if not depth and name.endswith(".manifest"):
            yield folder / name
        elif depth and not name.startswith("."):
            yield from _manifests_below(files, folder / name, depth - 1)


def _known(top: Path, base: str | None, files: Folder) -> list[_Known]:
    """Return the jobs that were asked for under this name, or all; the newest first."""
    found = []
    for job in jobs_in(top, files):
        record = job.files.read(job.record_file, JobRecord)
        if record and base in (None, record.base):
            found.append(_Known(job, record, *last_start(job)))
    return sorted(found, key=lambda known: -known.record.created_unix_s)


def _continue_named(top: Path, wanted: JobRecord, name: str, place: Place, ports: Ports) -> Choice:
    every = _known(top, None, ports.files)
    known = next((known for known in every if known.job.name == name), None)
    if known is None:
        others = ", ".join(known.job.name for known in every[:5]) or "none"
        raise UsageError(f"--continue: {top} has no job {name[:80]!a}; its newest are: {others}")
    if known.record.in_site_fleet != wanted.in_site_fleet:
        raise UsageError(f"--continue: {name} has its keys and checkpoints in another fleet than this launch")
    if _is_running(known, place, ports.clock) or not _claim_start(known.job, known.number + 1):
        raise UsageError(f"--continue: {name} is still running: end it first")
    changed = difference(known.record, wanted)
    kept = msgspec.structs.replace(wanted, base=known.record.base, created_unix_s=known.record.created_unix_s)
    ports.files.overwrite(known.job.record_file, kept)
    note = f"it continues its start {known.number}"
    return Choice(known.job, known.number + 1, False, f"{note}, ALTHOUGH {changed}" if changed else note)


def _is_same(known: _Known, wanted: JobRecord, place: Place) -> bool:
    return not difference(known.record, wanted, is_same_launch=_is_rerun(known, place))


def _is_of_group(known: _Known, wanted: JobRecord, place: Place) -> bool:
    """Return whether this launcher would be one of the job's nodes, as long as that runs."""
    has_met_there = place.group and known.start and known.start.group == place.group
    return bool(has_met_there) and not difference(known.record, wanted, is_same_launch=True)


def _is_rerun(known: _Known, place: Place) -> bool:
    """Return whether the scheduler has started the allocation of the job's last start again."""
    if not (known.start and place.allocation and known.start.allocation == place.allocation):
        return False
    return place.started_by.replaces_launchers or place.requeues > known.start.requeues


def _is_running(known: _Known, place: Place, clock: Clock) -> bool:
    """If its nodes have vanished, only their silence tells. That takes some seconds."""
    job = known.job
    if place.started_by.can_requeue and _is_rerun(known, place):
        return False
    if known.start and known.start.bucket:  # only the host asks, and it has waited for the last one
        return False
    if job.ending(known.number) or job.files.now_unix_s(job.top / JOBS) - job.active_unix_s() > STALE_S:
        return False
    first = _heartbeats(job, known.number)
    watched_s = 0.0
    while job.ending(known.number) is None and watched_s < 2 * LEADER_SILENT_S:
        looked_s = clock.monotonic_s()
        if _heartbeats(job, known.number) != first:
            return True
        clock.sleep(_POLL_S)
        # If this launcher was suspended or its folder stalled, so may the job's have been.
        watched_s += min(clock.monotonic_s() - looked_s, BEAT_S)
    return False


def _heartbeats(job: JobFolder, start: int) -> list[object]:
    """Return those of all launchers, since a job lives on while it has no leader."""
    folder = members_folder(job, start)
    members = (job.files.read(folder / name, Member) for name in sorted(job.files.names(folder)))
    return [job.newest_term(), *members]


def _claim_start(job: JobFolder, number: int) -> bool:
    try:
        job.start(number).mkdir(mode=0o700)
    except FileExistsError:
        return False
    members_folder(job, number).mkdir(mode=0o700)
    return True
