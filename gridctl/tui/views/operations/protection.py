"""What protects each job: snapshots, checkpoints and hot standbys."""

from operator import attrgetter
from shlex import quote

from msgspec.structs import asdict

from gridagent.wire import COMMON_TIERS
from gridctl.actions.checkpoints import remarks
from gridctl.client import routes
from gridctl.client.api import Client
from gridctl.model.display import units
from gridctl.model.display.live import FleetPicture, Saved
from gridctl.model.fleet import Job, Spare
from gridctl.model.recovery.checkpoints import Catalog, Checkpoint, CheckpointRequest
from gridctl.model.recovery.pool import NO_SLOTS, SlotRow
from gridctl.tui.data.times import utc
from gridctl.tui.views.base import Subject
from gridctl.tui.views.columns import several, tone
from gridctl.tui.views.operations.base import DetailedList, column

_LISTS = ("protection", "checkpoints", "standbys")


def _snapshots(job: Job) -> str:
    steps = job.replication.cadence.memory_steps if job.replication else 0
    in_clear = ", NOT encrypted" if job.replication and not job.replication.escrow else ""
    return f"every {steps} steps{in_clear}" if steps else "none"


class _SavedJob(Job, frozen=True, kw_only=True):
    saved: Saved | None


def _checkpoints(job: _SavedJob) -> str:
    schedule = job.checkpointing.schedule if job.checkpointing else None
    if schedule and schedule.every_s:
        return f"every {units.elapsed(schedule.every_s)}"
    if schedule and schedule.every_steps:
        return f"every {schedule.every_steps} steps"
    if job.saved is None:
        return "none"
    return "by its script" if job.saved.state == "told" else "not scheduled"


def _trouble(job: Job) -> str:
    parts = ((r.rank, part) for r in job.ranks for part in (r.protection, r.protection.saving))
    return next((f"rank {rank}: {part.trouble}" for rank, part in parts if part and part.trouble), "")


class ProtectionView(DetailedList):
    """The cadence of each job's snapshots and checkpoints."""

    name, command, kind, neighbours = "protection", "gridctl jobs -o yaml", "job", _LISTS
    none = "No known jobs: start one with `gridctl launch -- COMMAND`."
    key = attrgetter("name")
    shown = (
        column("name", 12, share=1),
        column("state", 10, tone=lambda j: tone(j.state)),
        column("snapshots", 16, _snapshots),
        column("checkpoints", 17, _checkpoints),
        column("trouble", 10, _trouble, share=3, tone=lambda j: "bad" if _trouble(j) else ""),
        column("newest", 34, lambda j: j.saved and f"step {j.saved.step}, {utc(j.saved.t_unix_s)}"),
        column(
            "shares",
            12,
            lambda j: [str(r.protection.portion) for r in j.ranks if r.protection.portion],
            text=several,
        ),
    )

    def fetch(self, client: Client) -> list[Job]:
        return client.view("jobs", Job)

    def _rows(self, picture: FleetPicture) -> list[_SavedJob]:
        saved = {job.name: job.saved for job in picture.jobs}
        return [
            _SavedJob(**asdict(job) | {"state": picture.state_of(job)}, saved=saved.get(job.name))
            for job in super()._rows(picture)
        ]

    def opened(self, row: Job) -> None:
        self.console.go("checkpoints", row.name)


class CheckpointsView(DetailedList):
    """The checkpoints of one job or of all, newest first."""

    name, kind, neighbours = "checkpoints", "checkpoint", _LISTS
    none = "No checkpoints found; a script's own are not listed. :cadence JOB 5m schedules them."
    refresh_s = 60.0  # every node and bucket is listed
    key = attrgetter("id")
    shown = (
        column("id", 28, share=1),
        column("state", 10, tone=lambda c: {"verified": "good", "written": ""}.get(c.state, "bad")),
        column("taken", 20, attrgetter("t_unix_s"), text=utc),
        column("bytes", 12, lambda c: sum(c.bytes.values()), text=units.size, right=True),
        column("tiers", 20, text=several),
        column("remarks", 12, remarks, share=3),
        column(
            "holders",
            20,
            lambda c: sorted({k.holder for k in c.copies if k.tier not in COMMON_TIERS}),
            text=several,
            wide=True,
        ),
    )

    def cli_command(self) -> str:
        return "gridctl checkpoint list" + (f" {quote(self.about)}" if self.about else "")

    def fetch(self, client: Client) -> Catalog:
        return client.request(routes.CHECKPOINTS, CheckpointRequest(name=self.about))

    def rows_of(self, answer: Catalog) -> list[Checkpoint]:
        return answer.checkpoints[::-1]

    def warnings(self, answer: Catalog) -> list[str]:
        return [*(f"the list may be incomplete: {why}" for why in answer.blind), *answer.flaws]


class StandbysView(DetailedList):
    """Spares that follow a rank."""

    name, command, neighbours = "standbys", "gridctl standby list", _LISTS
    none = "No hot standbys. :standby JOB RANK adds one."
    key = attrgetter("session")
    shown = (
        column("job", 14, attrgetter("following.job"), share=1),
        column("rank", 5, attrgetter("following.rank"), right=True),
        column("node", 14),
        column("state", 12, lambda s: s.following.state if s.state == "standby" else s.state),
        column("why", 12, lambda s: s.why or s.following.why, share=3),
    )

    def fetch(self, client: Client) -> list[Spare]:
        return [s for s in client.view("spares", Spare) if s.following and s.following.standby]

    def subject(self) -> Subject | None:
        return Subject("job", row.following.job) if (row := self.row()) else None

    def suggested_values(self) -> dict[str, str]:
        """Return the selected rank, for the menu's dialogs."""
        return {"rank": str(row.following.rank)} if (row := self.row()) else {}


class SlotsView(DetailedList):
    """Where gridctl keeps spares parked, and why a place is vacant."""

    name, command, neighbours = "slots", "gridctl spares slots", ("slots", "spares")
    none = f"{NO_SLOTS.capitalize()}."
    key = staticmethod(lambda row: f"{row.node} {row.slot}")
    shown = (
        column("node", 12, share=1),
        column("state", 10, tone=lambda row: "warn" if row.state in ("vacant", "returning") else ""),
        column("gpus", 8, text=lambda gpus: " ".join(map(str, gpus)) or "-"),
        column("user", 8),
        column("job", 10, share=1),
        column("why", 16, share=3),
    )

    def fetch(self, client: Client) -> list[SlotRow]:
        return client.view("slots", SlotRow)
