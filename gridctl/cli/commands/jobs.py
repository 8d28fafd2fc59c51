"""`gridctl jobs`: list a fleet's or a folder's jobs, and stop or remove those of `gridctl launch`."""

import dataclasses
import time
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

from gridagent.common.plural import plural
from gridctl.cli import complete, folder_pages, job_names, job_pages
from gridctl.cli.context import Console, PreviewOnly, time_option
from gridctl.cli.output import Format, emit, escape, print_notice
from gridctl.cli.page import Output, Page, Watch, fetch_and_present, where_option
from gridctl.cli.runner import Change, changes
from gridctl.cli.stalls import risk_facts, stall_facts
from gridctl.client import folder_jobs
from gridctl.client.queries import stalls_of
from gridctl.common import job_progress
from gridctl.common.job_folder import JobFolder
from gridctl.errors import NoResponse, Refused, UsageError
from gridctl.model.display.live import shown_state
from gridctl.model.fleet import Job
from gridctl.model.plans import Gate
from gridctl.model.recovery.fixes import Stall
from gridctl.model.runs import Incident

#: The options of the listing that take a value, and the beginnings of all its options.
_WITH_VALUE, _OF_LISTING = ("-o", "--output", "--where"), ("-o", "--output=", "--where=", "-w", "--watch")


class _NameOrCommand(TyperGroup):
    """`jobs stop` shows a job that is named stop, and `jobs stop NAME` stops one."""

    def parse_args(self, context: Any, args: list[str]) -> list[str]:
        if args and args[0] in self.commands and not _are_options_of_listing(args[1:]):
            return super().parse_args(context, ["", *args])
        context.allow_interspersed_args = True
        return super().parse_args(context, args)


def _are_options_of_listing(words: list[str]) -> bool:
    rest = iter(words)
    for word in rest:
        if word in _WITH_VALUE:
            next(rest, None)
        elif not word.startswith(_OF_LISTING):
            return False
    return True


app = typer.Typer(cls=_NameOrCommand)


@dataclasses.dataclass(frozen=True)
class _Seen:
    """What a controller says of its jobs."""

    jobs: list[Job] = dataclasses.field(default_factory=list)
    stalls: list[Stall] = dataclasses.field(default_factory=list)
    incidents: list[Incident] = dataclasses.field(default_factory=list)

    def headed(self, page: Page, name: str) -> Page:
        """Put the stalls and risks of one job, or of all, above the page."""
        stalls = [stall for stall in self.stalls if name in ("", stall.job)]
        meant = [job for job in self.jobs if name in ("", job.name)]
        risks = risk_facts(meant, self.incidents, self.stalled)
        return dataclasses.replace(page, facts=[*stall_facts(stalls), *risks, *page.facts])

    @property
    def stalled(self) -> set[str]:
        return {stall.job for stall in self.stalls}


def _ask(console: Console) -> _Seen:
    client = console.controller
    return _Seen(client.view("jobs", Job), stalls_of(client), client.view("open-incidents", Incident))


@app.callback(invoke_without_command=True)
def jobs(
    context: typer.Context,
    name: Annotated[str, typer.Argument(help="List this job's ranks.", autocompletion=complete.jobs)] = "",
    where: Annotated[str, where_option(job_pages.JOBS)] = "",
    output: Output = Format.table,
    watch: Watch = False,
) -> None:
    """List training jobs, or the ranks of one job.

    In a folder of `gridctl launch`, it lists every job, also those that have ended: with the outcome and its
    cause, and the line that continues the job.
    """
    if context.invoked_subcommand:
        return
    console = Console.of(context)
    if chosen := console.home.job:
        only = name or str(context.find_root().params["context_name"])
        fetch_and_present(
            lambda: _folder_page(console, chosen, name, only, where, output), _same, output, watch
        )
    else:
        fetch_and_present(lambda: _fleet_page(console, name, where, output), _same, output, watch)


def _same(page: Page) -> Page:
    return page


def _fleet_page(console: Console, name: str, where: str, output: Format) -> Page:
    seen = _ask(console)
    if not name:
        return seen.headed(job_pages.jobs_page(seen.jobs, seen.stalled, where, output), "")
    by_name = {job.name: job for job in seen.jobs}
    if (job := by_name.get(job_names.full_name(name, by_name))) is None:
        raise Refused("unknown-job", f"no running job {name!r}; `gridctl jobs` lists them")
    return seen.headed(job_pages.ranks_page(console.controller, job, seen.stalled, where, output), job.name)


def _folder_page(
    console: Console, chosen: JobFolder, name: str, only: str, where: str, output: Format
) -> Page:
    """Only the `chosen` job's controller is asked. The others' leaders write the same state every 5 s."""
    seen = _Seen()
    try:
        seen = _ask(console) if console.home.context else seen
    except NoResponse as error:
        if folder_jobs.current(chosen).is_running:
            print_notice(f"gridctl: warning: the controller of {chosen.name} does not answer: {error}")
    live = {job.name: job for job in seen.jobs}
    if name in live:
        page = job_pages.ranks_page(console.controller, live[name], seen.stalled, where, output)
        return seen.headed(folder_pages.with_printed(page, folder_jobs.current(chosen)), name)
    if name:
        job = folder_jobs.find(chosen.top, name)
        return folder_pages.ended_page(folder_jobs.current(job), job_progress.read(job).marks, output)
    rows = []
    for summary in folder_jobs.summaries(chosen.top):
        if one := live.get(summary.name):
            loss = next((rank.loss for rank in one.ranks if rank.loss is not None), None)
            live_summary = summary.with_live_state(shown_state(one, seen.stalled), one.step, loss)
            rows.append(folder_pages.Row(live_summary, one))
        elif only in ("", summary.name):
            rows.append(folder_pages.Row(summary))
    return seen.headed(folder_pages.folder_page(rows, where), "")


def _print_plan(change: Change, lines: list[str]) -> None:
    if change.dry_run:
        emit("".join(f"{escape(line)}\n" for line in lines))
    else:
        for line in lines:
            print_notice(line)


@app.command()
@changes("stop {}", dry_run=PreviewOnly, output=False)
def stop(change: Change, name: Annotated[str, typer.Argument(help="Stop this job.")]) -> None:
    """Save a job of `gridctl launch`, and stop it.

    Its launchers exit with 143, and Slurm does not requeue it. The same line continues it.
    """
    from gridctl.actions.launched_jobs import STOP

    assert STOP.preview
    change.begin(name)
    _print_plan(change, list(STOP.preview(change.client_for(STOP), name, Gate(who=""))))
    if not change.dry_run:
        change.report(STOP, name)


@app.command()
@changes("remove jobs", dry_run=PreviewOnly, output=False)
def remove(
    change: Change,
    names: Annotated[list[str] | None, typer.Argument(help="Remove these jobs.")] = None,
    older_than: Annotated[
        float | None, time_option("Remove all jobs that have not run for so long, such as 7d.")
    ] = None,
) -> None:
    """Delete jobs of `gridctl launch` that have ended.

    This deletes gridctl's checkpoints, history and copy of the log. What the script has written stays.
    """
    from gridctl.actions.launched_jobs import NO_FOLDER, REMOVE

    assert REMOVE.preview
    if bool(names) == (older_than is not None):
        raise UsageError("name the jobs to remove, or else give --older-than")
    change.begin()
    if (here := change.console.home.job) is None:
        raise Refused("unknown-job", NO_FOLDER)
    chosen = list(dict.fromkeys(names or _ended_before(here, time.time() - (older_than or 0.0))))
    if not chosen:
        print_notice("no job has ended so long ago; nothing was removed")
        return
    client = change.client_for(REMOVE)
    _print_plan(change, [line for name in chosen for line in REMOVE.preview(client, name, Gate(who=""))])
    if not change.dry_run:
        gate = change.confirm(chosen[0] if len(chosen) == 1 else plural(len(chosen), "job"))
        for name in chosen:
            change.report(REMOVE, name, gate)


def _ended_before(here: JobFolder, t_unix_s: float) -> list[str]:
    ended = (summary.name for summary in folder_jobs.summaries(here.top) if not summary.is_running)
    return [name for name in ended if folder_jobs.find(here.top, name).active_unix_s() < t_unix_s]
